"""Tracks the state of each message in the test harness. It does no I/O."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from reliamq.parts.identity import MessageIdentity, identity_of
from reliamq.runtime.clock import Clock
from reliamq.spi import Ack, Confirmation, Delivery, Message, Outcome, Rejection, Retry, Settlement
from reliamq.tenancy.guards import PROBE_RUNNING

__all__ = ["Ledger", "Unfinished"]

_Key = tuple[MessageIdentity, str]
"""A message and a group."""


@dataclass(slots=True)
class Unfinished:
    """A message that is pending for one consumer group.

    Attributes:
        copies: How many times it was published with this id.
        due: When its retry is due by the test's clock.
        keeps_order: Whether that retry is blocking, so that other messages with its key wait.
        is_held: Whether the worker currently has it.
    """

    message: Message
    group: str
    copies: int = 0
    due: float = 0.0
    keeps_order: bool = False
    is_held: bool = False

    @property
    def queue(self) -> tuple[str, str, bytes | None]:
        """Identifies the messages that are handled in order with this one. Messages without a key share a value."""
        return self.message.topic, self.group, self.message.key


class Ledger:
    """Tracks messages from publishing to acknowledgement.

    Args:
        groups: The consumer groups that have handlers, by topic.
        clock: The test's clock.

    Attributes:
        groups: The consumer groups that have handlers, by topic.
        published: The confirmed messages.
        retried: The retries that counted as an attempt.
        changed: Set after each publishing outcome and each settlement.
    """

    def __init__(self, groups: Mapping[str, Sequence[str]], clock: Clock) -> None:
        self.groups = dict(groups)
        self._clock = clock
        self._unfinished: dict[_Key, Unfinished] = {}
        self.published: list[Message] = []
        self.retried: list[Retry] = []
        self.changed = asyncio.Event()

    def add_groups(self, groups: Mapping[str, Sequence[str]]) -> None:
        """Track the messages that are sent from now on for these consumer groups too."""
        for topic, names in groups.items():
            self.groups[topic] = [*self.groups.get(topic, ()), *names]

    def sending(self, message: Message) -> None:
        """Start tracking a message. A worker may receive it before the publisher receives the confirmation."""
        for key in self._keys_of(message):
            self._unfinished.setdefault(key, Unfinished(message, key[1])).copies += 1

    def sent(self, message: Message, outcome: Outcome) -> None:
        is_replay = message.only_group is not None  # a replay is delivered even if the broker knows its id
        is_dropped = isinstance(outcome, Confirmation) and outcome.duplicate and not is_replay
        if is_dropped or isinstance(outcome, Rejection):
            for key in self._keys_of(message):
                self._finish(key)
        elif not is_replay:
            self.published.append(message)
        self.changed.set()

    def delivered(self, delivery: Delivery) -> None:
        if (entry := self._unfinished.get(_key_of(delivery))) is not None:
            entry.is_held = True

    def settled(self, settlement: Settlement) -> None:
        key = _key_of(settlement.delivery)
        if (entry := self._unfinished.get(key)) is not None:
            entry.is_held = False
            if isinstance(settlement, Ack):
                self._finish(key)
            elif isinstance(settlement, Retry) and not _waits_for_real_time(settlement):
                entry.due = self._clock.now() + settlement.delay.total_seconds()
                entry.keeps_order = settlement.keep_order
        if isinstance(settlement, Retry) and settlement.counts:
            self.retried.append(settlement)
        self.changed.set()

    def not_due(self, delivery: Delivery) -> Unfinished | None:
        """Return the entry of a delivery that has arrived early, or None if it may be handled."""
        entry = self._unfinished.get(_key_of(delivery))
        return entry if entry is not None and entry.due > self._clock.now() else None

    def busy(self) -> list[Unfinished]:
        """Return the messages that will be handled without advancing the clock."""
        blocked = {entry.queue for entry in self.waiting() if entry.keeps_order and entry.message.key is not None}
        due = (entry for entry in self._unfinished.values() if entry.due <= self._clock.now())
        return [entry for entry in due if entry.is_held or entry.queue not in blocked]

    def next_due(self) -> float | None:
        """Return when the next retry is due, or None if there is none."""
        return min((entry.due for entry in self.waiting()), default=None)

    def waiting(self) -> list[Unfinished]:
        """Return the messages whose retry is not due yet, in the order of their publication."""
        return [entry for entry in self._unfinished.values() if entry.due > self._clock.now()]

    def _keys_of(self, message: Message) -> list[_Key]:
        groups = self.groups.get(message.topic, ())
        return [(identity_of(message), group) for group in groups if message.only_group in (None, group)]

    def _finish(self, key: _Key) -> None:
        if (entry := self._unfinished.get(key)) is not None:
            entry.copies -= 1
            if not entry.copies:
                del self._unfinished[key]


def _waits_for_real_time(retry: Retry) -> bool:
    """Return whether a tenant's database was only slow to open. A test's result must not depend on that."""
    return not retry.counts and PROBE_RUNNING in retry.reason


def _key_of(delivery: Delivery) -> _Key:
    return identity_of(delivery.message), delivery.group
