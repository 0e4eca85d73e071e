"""Lets messages of a type that their topic does not know wait for a newer version of the application (C14)."""

from __future__ import annotations

import logging
from dataclasses import dataclass
from datetime import timedelta

from reliamq.parts.shares import LONG
from reliamq.runtime.clock import Clock
from reliamq.spi import Delivery, Retry

__all__ = ["UnknownTypes"]

logger = logging.getLogger("reliamq.consuming")
SHORTEST_SECONDS, LONGEST_SECONDS, LOG_SECONDS = 1.0, 15.0, 60.0
ASIDE_SECONDS = LONG.total_seconds() + 1  # for so long a message waits outside its share, where it takes no room
WAITING = "group '%s': %s; its messages wait %.0f s more for a worker that does, and then become dead letters"
MOST_TYPES = 1000
"""Further types share one timer, because a faulty program may give each message another type."""


@dataclass(slots=True)
class _Timer:
    began: float
    last_seen: float
    logs_at: float


class UnknownTypes:
    """Decides how long the messages of each unknown type wait in one member of a group.

    Their waiting counts as no attempt, so that the new version has all of its own.  The time runs for the type, and not
    for each message, so that a key with many such messages waits only once.
    patience: after how long they are given up.  keep_order: whether later messages of their keys wait too.
    """

    def __init__(self, patience: timedelta, clock: Clock, *, keep_order: bool) -> None:
        self.patience, self._keep_order, self._timers = patience, keep_order, dict[str, _Timer]()
        self._clock = clock

    def wait(self, delivery: Delivery, message_type: str) -> Retry | None:
        """Return how a message of an unknown type waits, or None if its type has waited long enough."""
        now, message = self._clock.monotonic(), delivery.message
        timer = self._timer_of(message_type, now)
        left = timer.began + self.patience.total_seconds() - now
        if left <= 0:
            return None
        why = f"topic '{message.topic}' does not know type '{message_type}'"
        if now >= timer.logs_at:
            timer.logs_at = now + LOG_SECONDS
            logger.warning(WAITING, delivery.group, why, left)
        keeps_order = self._keep_order and message.key is not None
        pause = min(max(SHORTEST_SECONDS, (now - timer.began) / 4), LONGEST_SECONDS) if keeps_order else ASIDE_SECONDS
        return Retry(delivery, timedelta(seconds=min(pause, left)), keep_order=keeps_order, counts=False, reason=why)

    def _timer_of(self, message_type: str, now: float) -> _Timer:
        """Return the timer of a type.  It begins anew if no such message has come for a long time."""
        timer = self._timers.get(message_type)
        if timer is None and len(self._timers) >= MOST_TYPES:
            timer = self._timers.get(message_type := "")
        if timer is None or now - timer.last_seen > self.patience.total_seconds() + 2 * ASIDE_SECONDS:
            timer = self._timers[message_type] = _Timer(now, now, now)
        timer.last_seen = now
        return timer
