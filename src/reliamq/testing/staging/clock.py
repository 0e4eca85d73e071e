"""A clock that stands still until a test moves it."""

from __future__ import annotations

from reliamq.parts.clock import Clock

__all__ = ["StageClock"]

SLACK = 0.001
"""Each step goes this many seconds past its goal, so that no rounding leaves a message short of its time."""


class StageClock(Clock):
    """Stands still, so that a test does the same on a slow broker as on a fast one.  start: in seconds since 1970."""

    def __init__(self, start: float) -> None:
        self._now = start

    def move_past(self, time: float) -> None:
        """Go forward to just after ``time``, in seconds since 1970."""
        self._now = max(self._now, time + SLACK)

    def now(self) -> float:
        return self._now

    def monotonic(self) -> float:
        return self._now

    def shared(self, database_time: float) -> float:
        return self._now
