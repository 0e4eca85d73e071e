"""Decides how often a recurring event is logged."""

from __future__ import annotations

from collections.abc import Hashable
from math import inf

from reliamq.runtime.clock import Clock

__all__ = ["LogThrottle"]

MAX_KEYS = 1000
"""Keys may come from error messages, so all are forgotten at this number. That can only cause additional lines."""


class LogThrottle:
    """Admits the first event of each key, and then one per interval. Concurrent threads may each be admitted.

    Args:
        seconds: The interval.
        clock: The application's clock, if the interval should follow the fake clock of a test.
    """

    def __init__(self, seconds: float = 60.0, *, clock: Clock | None = None) -> None:
        self._seconds = seconds
        self._clock = clock or Clock()
        self._keys: dict[Hashable, tuple[float, int]] = {}  # when the interval ends, and the events suppressed in it

    def admit(self, key: Hashable = None) -> int:
        """Record an event. Return 0 to suppress it, or else the number of events that its log line stands for."""
        now = self._clock.monotonic()
        ends_at, suppressed = self._keys.get(key, (-inf, 0))
        if now < ends_at:
            self._keys[key] = (ends_at, suppressed + 1)
            return 0

        if len(self._keys) >= MAX_KEYS and key not in self._keys:
            self._keys.clear()
        self._keys[key] = (now + self._seconds, 0)
        return suppressed + 1
