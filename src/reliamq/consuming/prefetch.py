"""Limits how many runnable messages a consumer holds, so that it leaves long jobs to idle workers."""

from __future__ import annotations

from math import inf

__all__ = ["PrefetchLimit"]

WINDOW_SECONDS = 0.5


class PrefetchLimit:
    """Allows as many runnable messages as the consumer has finished in about the last second.

    With fast handlers the limit doubles with each round trip, until only `worker.prefetch` restricts the consumer.
    With slow handlers it stays at `capacity`.

    Args:
        capacity: How many messages the consumer can handle at once. The limit is never lower.
    """

    def __init__(self, capacity: int) -> None:
        self.capacity = capacity
        self._window_began = -inf
        self._total_before_window = 0
        self._total = 0
        self._in_previous_window = 0

    def update(self, finished: int, now: float) -> int:
        """Return the current limit.

        Args:
            finished: How many attempts the consumer has finished since it started.
            now: The time, in seconds on the monotonic clock.
        """
        elapsed = now - self._window_began
        if elapsed >= WINDOW_SECONDS:
            in_window = self._total - self._total_before_window
            self._in_previous_window = int(in_window * WINDOW_SECONDS / elapsed)
            self._total_before_window = self._total
            self._window_began = now

        self._total = finished
        return max(self.capacity, self._in_previous_window + finished - self._total_before_window)
