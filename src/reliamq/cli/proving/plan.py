"""The options of a run of `reliamq prove`."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path

__all__ = ["ConnectionClass", "Plan", "Release", "Rule"]


class Rule(StrEnum):
    """A delivery rule that a run can break on purpose. Each value names the mistake that is made."""

    COMMIT_THEN_SEND = "commit-then-send"
    """Commit, then publish without the outbox. A crash between the two loses the message."""
    FORGET_CONFIRM = "forget-confirm"
    """Delete the outbox row before the broker confirms. A crash while sending loses the message."""
    ACK_FIRST = "ack-first"
    """Acknowledge a message before its handler runs. A crash of the worker loses it."""
    NO_IDEMPOTENCY = "no-idempotency"
    """Store the effect without the inbox. A crash before the acknowledgement duplicates the effect."""

    @property
    def victim(self) -> str:
        """The role whose crash reveals the broken rule: `application`, `relay` or `worker`."""
        return {"commit-then-send": "application", "forget-confirm": "relay"}.get(self.value, "worker")


class ConnectionClass(StrEnum):
    """A class of native connections that a run can use instead of sessions."""

    ASYNCPG = "asyncpg.Connection"
    ASYNC_PSYCOPG = "psycopg.AsyncConnection"
    PSYCOPG = "psycopg.Connection"


class Release(StrEnum):
    """The broker settings with which a process was started. Without `--migrate-to`, there is only the first."""

    FIRST = "first"
    """`broker` is the first broker."""
    MOVING = "moving"
    """`broker` is the new broker, and `previous_broker` is the first one."""
    MOVED = "moved"
    """`broker` is the new broker."""


@dataclass(frozen=True, slots=True)
class Plan:
    """The options of a run of `reliamq prove`.

    Attributes:
        broker: The URL of the broker.
        database: The URL of the database.
        folder: The directory for all files that the processes write.
        topic: A topic name that is unique to this run.
        messages: The number of orders to place, including those that are rolled back. If None, `seconds` applies.
        keys: The number of accounts.
        processes: The number of processes for each role: `application`, `relay` and `worker`.
        seed: The seed for all random choices.
        seconds: How long to place orders, from the first acknowledgement. Extended until there were enough kills.
        kill_every: The seconds between process kills, or 0 to kill none.
        deadline: Once all orders are placed and all brokers are up, the run ends after this many seconds without a
            new effect.
        broken: The rule to break, if any.
        bodies: The validated copy of `--input`, with one JSON object per line, if any.
        connection: The native connection on which orders are placed and applied, or None for sessions.
        migrate_to: The URL of the broker to which the run moves halfway, if any.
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
    connection: ConnectionClass | None = None
    migrate_to: str | None = field(default=None, repr=False)

    def brokers_of(self, release: Release) -> tuple[str, str | None]:
        """Return the settings `broker` and `previous_broker` of a release."""
        if self.migrate_to is None or release is Release.FIRST:
            return self.broker, None
        return self.migrate_to, self.broker if release is Release.MOVING else None

    @property
    def ledger(self) -> Path:
        """The directory of the ledger, in which each process has its own file."""
        return self.folder / "ledger"

    @property
    def stop_file(self) -> Path:
        """A marker file that tells the applications to stop placing orders."""
        return self.folder / "closed"

    @property
    def throttle_file(self) -> Path:
        """A marker file that pauses the applications while too many orders are pending."""
        return self.folder / "crowded"
