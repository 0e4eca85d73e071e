"""Measures how long each postponed message has waited, because a broker counts only failed attempts."""

from __future__ import annotations

import threading
from collections import OrderedDict
from collections.abc import Hashable
from datetime import timedelta
from typing import NamedTuple

__all__ = ["WaitTimers"]

MIN_DELAY_SECONDS = 0.25
MAX_GAP_SECONDS = 300.0
"""A longer time between two attempts counts as this. The group was paused or down, so no start was handled either."""
FORGET_SECONDS = 86_400.0
"""A message that has not come back for this long was handled by another worker."""
CROWDED_FORGET_SECONDS = 1_800.0
"""The same, while there is no room for a new timer."""
MAX_TIMERS = 100_000


class _Timer(NamedTuple):
    waited: float
    last_seen: float


class WaitTimers:
    """The timers of the messages that wait in one process. Any thread may use them.

    A timer starts when this process first postpones the message. The message's own age would not do, because an old
    backlog would then have no time to wait. A restart or a full table only ever makes a message wait longer.

    Args:
        limit: How long a message waits.
        max_delay: The longest time between two attempts, in seconds.
    """

    def __init__(self, limit: timedelta, max_delay: float) -> None:
        self.limit = limit
        self._max_delay = max_delay
        self._timers: OrderedDict[Hashable, _Timer] = OrderedDict()  # least recently seen first
        self._lock = threading.Lock()

    def next_delay(self, key: Hashable, now: float) -> float | None:
        """Return the seconds until a message's next attempt, or None if it has waited long enough."""
        with self._lock:
            timer = self._timers.pop(key, _Timer(0.0, now))
            waited = timer.waited + min(now - timer.last_seen, MAX_GAP_SECONDS)
            if waited >= self.limit.total_seconds():
                return None

            self._forget_stale(now)
            if len(self._timers) >= MAX_TIMERS:
                return self._max_delay

            self._timers[key] = _Timer(waited, now)
            return min(max(MIN_DELAY_SECONDS, waited / 2), self._max_delay)

    def forget(self, key: Hashable) -> None:
        """Remove the timer of a message that no longer waits."""
        with self._lock:
            self._timers.pop(key, None)

    def _forget_stale(self, now: float) -> None:
        oldest = now - (CROWDED_FORGET_SECONDS if len(self._timers) >= MAX_TIMERS else FORGET_SECONDS)
        while self._timers and next(iter(self._timers.values())).last_seen < oldest:
            self._timers.popitem(last=False)
