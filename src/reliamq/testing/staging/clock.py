"""A clock that stands still until a test moves it."""

from __future__ import annotations

import asyncio
import time

from reliamq.runtime.clock import Clock
from reliamq.spi import ConfigurationError

__all__ = ["StageClock", "check_time_runs"]

SLACK = 0.001
"""Each step goes this many seconds past its goal, so that no rounding leaves a message short of its time."""


def check_time_runs() -> None:
    """Raise ConfigurationError if a tool such as freezegun has stopped a clock that timers and timeouts need."""
    for read in (asyncio.get_running_loop().time, time.monotonic):
        before = read()
        for _ in range(100):  # the clock of Windows ticks every 16 ms
            if read() != before:
                break
            time.sleep(0.001)
        else:
            raise ConfigurationError(
                "the monotonic clock is frozen, so timers and timeouts would never fire; use stage.advance() to move "
                'time, and with freezegun write freeze_time(…, real_asyncio=True, ignore=["reliamq"])'
            )


class StageClock(Clock):
    """Stands still, so that a test does the same on a slow broker as on a fast one.  start: in seconds since 1970."""

    def __init__(self, start: float) -> None:
        self._now = start

    def move_past(self, time: float) -> None:
        """Go forward to just after `time`, in seconds since 1970."""
        self._now = max(self._now, time + SLACK)

    def now(self) -> float:
        return self._now

    def monotonic(self) -> float:
        return self._now

    def shared(self, database_time: float) -> float:
        return self._now
