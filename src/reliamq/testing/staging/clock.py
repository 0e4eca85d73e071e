"""A clock that only moves when a test advances it."""

from __future__ import annotations

import asyncio
import time

from reliamq.runtime.clock import Clock
from reliamq.spi import ConfigurationError

__all__ = ["StageClock", "check_time_runs"]

SLACK = 0.001
"""Each step overshoots by this many seconds, so that rounding cannot leave a message just short of being due."""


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
    """A manual clock, so that a test behaves the same on slow and fast brokers. `start` is a Unix timestamp."""

    def __init__(self, start: float) -> None:
        self._now = start

    def move_past(self, time: float) -> None:
        """Advance to just after the Unix timestamp `time`."""
        self._now = max(self._now, time + SLACK)

    def now(self) -> float:
        return self._now

    def monotonic(self) -> float:
        return self._now

    def shared(self, database_time: float) -> float:
        return self._now
