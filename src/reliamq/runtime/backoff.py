"""Exponential backoff for reliamq's own retries, such as reconnecting to a broker."""

from __future__ import annotations

import random

__all__ = ["RetryDelay"]


class RetryDelay:
    """A delay that doubles after each failure, from `first` up to `ceiling` seconds.

    Jitter shortens each delay by up to a half, so that many clients do not retry at the same moment.
    """

    def __init__(self, *, first: float = 0.02, ceiling: float = 2.0) -> None:
        self._first = first
        self._ceiling = ceiling
        self._next = first

    def longer(self) -> float:
        """Return the seconds to wait now, and double the next delay."""
        seconds = self._next * random.uniform(0.5, 1.0)  # noqa: S311  # jitter, not a secret
        self._next = min(self._next * 2, self._ceiling)
        return seconds

    def reset(self) -> None:
        """Return to the shortest delay after a success."""
        self._next = self._first
