"""Decides whether an early message blocks its key, and detects when it was overtaken because it did not (G3).

Blocking keeps the order of a key, also across restarts and rebalances. But if the start never comes, it holds up other
instances: those that share the key, and the whole partition once the read-ahead buffer is full. Where that can happen,
a key is blocked only while the starts have a backlog, and for a grace period after that.
"""

from __future__ import annotations

import logging
import threading
from collections import OrderedDict
from dataclasses import dataclass, field
from datetime import UTC, datetime
from math import inf
from typing import NamedTuple

from reliamq.runtime.clock import Clock
from reliamq.runtime.outage_log import OutageLog
from reliamq.sagas.definition import Definition
from reliamq.spi import Message
from reliamq.topics.tenant import TENANT_HEADER

__all__ = ["EarlyOrder"]

logger = logging.getLogger("reliamq.sagas")

GRACE_SECONDS = 60.0
MAX_GAP_SECONDS = GRACE_SECONDS / 2
"""A longer time between two attempts counts as this, so that a pause or an outage does not use up the grace period."""
MANY_KEYS = 100
"""With a few messages each, this many keys fill the smallest default read-ahead buffer."""
FORGET_SECONDS = 1_800.0
"""A key that has not come back for this long has moved to another worker."""
MAX_KEYS = 100_000
MAX_MESSAGES_PER_KEY = 1_000
UNBLOCKED = (
    "saga '%s': instance %r has not started, and its messages on topic '%s' no longer block their key, so that other "
    "instances can continue; if it starts later, they may be applied out of order"
)

_Key = tuple[str, bytes | None, str]
"""The topic, the message key, which includes the tenant, and the id of the instance."""


class _Start(NamedTuple):
    published_at: datetime
    seen_at: float


@dataclass(slots=True)
class _Wait:
    """The early messages of one key for one instance.

    Attributes:
        is_blocking: Whether they block the key. Once false, it stays false.
        last_seen: The monotonic time of the last attempt.
        began_at: The time of the first attempt, comparable to `Message.time`.
        idle_seconds: How long they have waited since the last start that was published before `began_at`.
        messages: Their types and ids, in the order of arrival.
    """

    is_blocking: bool
    last_seen: float
    began_at: datetime
    idle_seconds: float = 0.0
    messages: list[tuple[str, str]] = field(default_factory=list)


class EarlyOrder:
    """Tracks the early messages of one saga in one process. Any thread may use it."""

    def __init__(self, definition: Definition, clock: Clock) -> None:
        self._name = definition.name
        self._start_topics = {route.topic.name for route in definition.routes.values() if "start" in route.functions}
        self._clock = clock
        self._log = OutageLog(logger)

        self._lock = threading.Lock()
        self._waits: OrderedDict[_Key, _Wait] = OrderedDict()  # least recently seen first
        self._oldest_recent_start = _Start(datetime.now(UTC), -inf)
        # Older messages have spent their grace period in the queue. Otherwise the periods would add up
        self._grace_ended_for = datetime.min.replace(tzinfo=UTC)

    def postpone(self, saga_id: str, message: Message) -> bool:
        """Record that a message waits for its start, and return whether it blocks its key."""
        if message.key is None:
            return False

        now = self._clock.monotonic()
        key = _key_of(saga_id, message)
        with self._lock:
            may_block = message.topic not in self._start_topics  # otherwise the start may be behind this message
            wait = self._waits.pop(key, None) or _Wait(may_block, now, datetime.now(UTC))
            self._forget_stale(now)
            self._waits[key] = wait

            self._update_idle_time(wait, now)
            if len(wait.messages) < MAX_MESSAGES_PER_KEY and (message.type, message.id) not in wait.messages:
                wait.messages.append((message.type, message.id))

            if wait.is_blocking and (len(self._waits) > MANY_KEYS or not _has_own_key(saga_id, message)):
                self._unblock_after_grace(wait, saga_id, message)
            return wait.is_blocking

    def expire(self, saga_id: str, message: Message) -> None:
        """Record that a message has waited in vain. Those behind it then wait together, instead of an hour each."""
        with self._lock:
            if (wait := self._waits.get(_key_of(saga_id, message))) is not None:
                wait.is_blocking = False
                wait.messages = [other for other in wait.messages if other != (message.type, message.id)]
                self._grace_ended_for = max(self._grace_ended_for, wait.began_at)

    def record_start(self, message: Message) -> None:
        """Record that the instance of a message has just started."""
        start = _Start(_published_at(message), self._clock.monotonic())
        oldest = self._oldest_recent_start
        if start.published_at <= oldest.published_at or start.seen_at - oldest.seen_at > MAX_GAP_SECONDS:
            self._oldest_recent_start = start

    def finish(self, saga_id: str, message: Message) -> str | None:
        """Record that a message has found its instance. Return the id of an early message that it overtakes, if any."""
        if not self._waits:
            return None

        key = _key_of(saga_id, message)
        with self._lock:
            if (wait := self._waits.get(key)) is None:
                return None

            if wait.is_blocking:
                del self._waits[key]
                self.record_start(message)  # another worker may have the backlog of starts
                return None

            identity = (message.type, message.id)
            first = next(iter(wait.messages), identity)
            wait.messages = [other for other in wait.messages if other != identity]
            if not wait.messages or self._clock.monotonic() - wait.last_seen > FORGET_SECONDS:
                del self._waits[key]
            return None if first == identity else first[1]

    def _update_idle_time(self, wait: _Wait, now: float) -> None:
        wait.idle_seconds += min(now - wait.last_seen, MAX_GAP_SECONDS)
        wait.last_seen = now

        start = self._oldest_recent_start
        if start.published_at <= wait.began_at:  # the awaited start may be in the same backlog
            wait.idle_seconds = min(wait.idle_seconds, now - start.seen_at)

    def _unblock_after_grace(self, wait: _Wait, saga_id: str, message: Message) -> None:
        if wait.idle_seconds >= GRACE_SECONDS:
            self._grace_ended_for = max(self._grace_ended_for, wait.began_at)
        elif _published_at(message) > self._grace_ended_for:
            return

        wait.is_blocking = False
        self._log.warning(UNBLOCKED, self._name, saga_id, message.topic)

    def _forget_stale(self, now: float) -> None:
        waits = self._waits
        while waits and (len(waits) >= MAX_KEYS or now - next(iter(waits.values())).last_seen > FORGET_SECONDS):
            waits.popitem(last=False)


def _key_of(saga_id: str, message: Message) -> _Key:
    return message.topic, message.key, saga_id


def _published_at(message: Message) -> datetime:
    return message.time if message.time.tzinfo else message.time.replace(tzinfo=UTC)


def _has_own_key(saga_id: str, message: Message) -> bool:
    """Return whether the key is the id of the instance, so that no other instance has it."""
    tenant = message.headers.get(TENANT_HEADER)
    return message.key in (saga_id.encode(), f"{tenant}/{saga_id}".encode())
