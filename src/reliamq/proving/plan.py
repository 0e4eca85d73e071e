"""The settings of one run of `reliamq prove`, which is called a *proof*."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path

__all__ = ["Plan", "Rule"]


class Rule(StrEnum):
    """A rule of reliamq that a proof can break on purpose, to show what it is for.  Its name says how it is broken."""

    COMMIT_THEN_SEND = "commit-then-send"
    """No outbox: commit, then publish.  A crash between the two loses the message."""
    FORGET_CONFIRM = "forget-confirm"
    """The outbox row is deleted before the broker confirmed.  A crash while sending loses the message."""
    ACK_FIRST = "ack-first"
    """A message is acknowledged before its handler runs.  A crash of the worker loses it."""
    NO_IDEMPOTENCY = "no-idempotency"
    """The effect is stored without the processed id.  A crash before the acknowledgement doubles it."""

    @property
    def victim(self) -> str:
        """The role whose crash shows that the rule is broken: *application*, *relay* or *worker*."""
        return {"commit-then-send": "application", "forget-confirm": "relay"}.get(self.value, "worker")


@dataclass(frozen=True, slots=True)
class Plan:
    """The settings of one run of `reliamq prove`.  broker, database: URLs.  topic: a name that no other run has.

    folder: for everything that the processes write.  seed: for all random choices.  broken: the rule to break, or None.
    messages: how many orders to place, including orders that are rolled back; None: place orders for `seconds`,
        counted from the first acknowledgement, or longer, until enough processes were killed.
    keys: how many accounts there are.  processes: how many there are of each role: *application*, *relay*, *worker*.
    kill_every: seconds between two kills of processes; 0: no process is killed.
    deadline: when all orders are placed and all brokers run, the run ends after so many seconds without a new effect.
    bodies: a file with a checked copy of the user's own message bodies, one JSON object a line; None: there are none.
    """

    broker: str = field(repr=False)
    database: str = field(repr=False)
    folder: Path
    topic: str
    messages: int | None
    keys: int
    processes: Mapping[str, int]
    seed: int
    seconds: float
    kill_every: float
    deadline: float
    broken: Rule | None = None
    bodies: Path | None = None

    @property
    def ledger(self) -> Path:
        """The folder in which each process has a file of its own, where it notes what it has done."""
        return self.folder / "ledger"

    @property
    def closed(self) -> Path:
        """The path of a file that exists when no more orders are to be placed."""
        return self.folder / "closed"

    @property
    def crowded(self) -> Path:
        """The path of a file that exists while applications must wait, because many orders have no effect yet."""
        return self.folder / "crowded"
