"""Exponential backoff: the formula behind every retry delay, and the delays of reliamq's own retries."""

from __future__ import annotations

import random

__all__ = ["STABLE_SECONDS", "RestartDelay", "RetryDelay", "exponential_delay", "with_jitter"]

STABLE_SECONDS = 10.0
"""A failure after this long is not a startup failure."""


def exponential_delay(seconds: float, *, steps: int, ceiling: float, factor: float = 2.0) -> float:
    """Return a delay after it has been multiplied `steps` times by `factor`, but at most `ceiling`."""
    try:
        return min(seconds * float(factor) ** steps, ceiling)
    except OverflowError:  # too large for a float, and therefore above any ceiling
        return ceiling if seconds else 0.0


def with_jitter(seconds: float, fraction: float) -> float:
    """Shorten a delay randomly by up to this fraction, so that many clients do not retry at the same moment."""
    return seconds * random.uniform(1 - fraction, 1)  # noqa: S311  # jitter, not a secret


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
        seconds = self._next
        self._next = exponential_delay(seconds, steps=1, ceiling=self._ceiling)
        return with_jitter(seconds, 0.5)

    def reset(self) -> None:
        """Return to the shortest delay after a success."""
        self._next = self._first


class RestartDelay(RetryDelay):
    """The delay before a worker or a relay is restarted, whether it runs in a process or in a task."""

    def __init__(self) -> None:
        super().__init__(first=1.0, ceiling=30.0)

    def after(self, uptime: float) -> float:
        """Return the seconds to wait after a run of `uptime` seconds. A stable run resets the backoff."""
        if uptime > STABLE_SECONDS:
            self.reset()
        return self.longer()
