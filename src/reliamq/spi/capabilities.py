"""The capability flags of a broker.

reliamq checks these flags, and never the name of a backend. They also select the conformance tests that a backend must
pass (`reliamq.testing.conformance`). The command `reliamq backends` prints them.
"""

from __future__ import annotations

from dataclasses import dataclass

from reliamq.spi.durability import Durability

__all__ = ["Capabilities"]


@dataclass(frozen=True, slots=True)
class Capabilities:
    """The features and guarantees that a backend supports.

    Attributes:
        durability: The highest supported durability. An application that requires more does not start.
        networked: The broker runs on other machines, so `Durability.REPLICATED` is the default.
        survives_restart: Stored messages survive when every process of the broker is killed.
        shared_between_processes: Several processes can publish and consume through the same URL.
        deduplicates: A message that is published twice with the same type and id is stored once, within the topic's
            retention (P4).
        keeps_finished: Messages that all groups have acknowledged are retained for new groups, for the topic's
            retention (C9).
        waits_in_order: Blocking retries (`Retry(keep_order=True)`) preserve key order for delays of any length (C6).
        default_durability: The durability that an application requires by default. If None, `networked` decides.
        drains_when_full: Consumers can acknowledge messages while the broker is full, after which it accepts new
            messages again (C9).
        only_own_topics: No external system creates topics on this broker, so an external topic is treated like any
            other (C13).
        prepares_foreign: Subscriptions to external topics wait for `reliamq.spi.Foreign.prepare`.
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
    prepares_foreign: bool = False
