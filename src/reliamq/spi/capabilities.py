"""What a broker can do, as flags.

reliamq asks for a flag and never for the name of a backend.  The flags also choose the tests that a backend must pass
(`reliamq.testing.conformance`), and the command `reliamq backends` prints them.
"""

from __future__ import annotations

from dataclasses import dataclass

from reliamq.spi.durability import Durability

__all__ = ["Capabilities"]


@dataclass(frozen=True, slots=True)
class Capabilities:
    """Says what one backend can do.

    durability: the strongest durability that is possible.  An application that asks for more does not start.
    networked: the broker runs on other machines, so `Durability.REPLICATED` is the default.
    survives_restart: stored messages are still there after every process of the broker was killed.
    shared_between_processes: several processes can publish and consume by one URL.
    deduplicates: a message that is published twice with one id is stored once, within the topic's retention (P4).
    keeps_finished: messages that all groups have finished are kept for the topic's retention, for new groups (C9).
    waits_in_order: `Retry(keep_order=True)` keeps the order of the key for delays of any length (C6).
    default_durability: what an application requires unless it says otherwise; None: `networked` decides.
    drains_when_full: members can finish messages while the broker is full, and then it takes new messages again (C9).
    only_own_topics: no other program makes topics on this broker, so a foreign topic is like any other there (C13).
    """

    durability: Durability
    networked: bool
    survives_restart: bool = True
    shared_between_processes: bool = True
    deduplicates: bool = False
    keeps_finished: bool = True
    waits_in_order: bool = True
    default_durability: Durability | None = None
    drains_when_full: bool = False
    only_own_topics: bool = False
