"""Timers that the consumers of a process share, so that they wake together and their requests are pipelined."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable

__all__ = ["TICK_SECONDS", "Ticker", "seconds_until_turn"]

TICK_SECONDS = 0.1
TURNS = 4
"""Periodic requests are spread over this many turns per interval, so that no batch delays a message for long."""
EARLY_SECONDS = 0.005
"""How early a timer may fire."""


def seconds_until_turn(name: str, interval: float) -> float:
    """Return the time until the next turn of a periodic request. Each name has one turn per interval."""
    phase = interval * (hash(name) % TURNS) / TURNS
    return interval - (time.monotonic() + EARLY_SECONDS - phase) % interval + EARLY_SECONDS


class Ticker:
    """Checks the conditions of many sleeping tasks with one timer, which runs only while a task sleeps."""

    def __init__(self) -> None:
        self._sleepers: dict[asyncio.Future[None], Callable[[float], bool]] = {}
        self._timer: asyncio.TimerHandle | None = None

    async def sleep_until(self, condition: Callable[[float], bool]) -> None:
        """Sleep until a tick at which `condition` returns True. It is passed the seconds since the previous tick."""
        wakeup = asyncio.get_running_loop().create_future()
        self._sleepers[wakeup] = condition
        if self._timer is None:
            self._schedule()

        try:
            await wakeup
        finally:
            del self._sleepers[wakeup]
            if not self._sleepers and self._timer is not None:
                self._timer.cancel()
                self._timer = None

    def _schedule(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(TICK_SECONDS, self._tick, time.monotonic())

    def _tick(self, previous: float) -> None:
        elapsed = time.monotonic() - previous
        self._schedule()

        for wakeup, condition in self._sleepers.items():
            if not wakeup.done() and condition(elapsed):
                wakeup.set_result(None)
