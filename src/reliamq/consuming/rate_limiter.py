"""Keeps the calls of a handler within its rate, over all workers.

The workers divide the time among them.  Each reserves a short stretch in a store that they share, and has a *turn* for
each call that fits into the stretch.  A lane sleeps until a turn that is near.  Otherwise its message waits at the
broker.  All times are monotonic seconds of the application's clock.
"""

from __future__ import annotations

import logging
from math import inf
from typing import Protocol

import anyio

from reliamq.consuming.postponed import Postponed
from reliamq.handlers import Handler, Rate
from reliamq.runtime.clock import Clock
from reliamq.spi import StoreUnavailable

__all__ = ["RateLimitStore", "RateLimiter"]

logger = logging.getLogger("reliamq.consuming")
NEAR_SECONDS = 0.5
STRETCH_SECONDS = 0.1
"""A busy worker reserves the turns of this time at once.  A turn that is overdue by this time is not used any more."""
LONGEST_LINE_SECONDS = 3600.0
STORE_PAUSE_SECONDS = 2.0


class RateLimitStore(Protocol):
    """Keeps for each handler until when its turns are reserved."""

    async def reserve(self, handler: Handler, seconds: float, *, within: float) -> float:
        """Return in how many seconds the free time begins.  If that is at most `within`, reserve `seconds` of it.

        Raises StoreUnavailable.  Then, and after a cancellation, the time may be reserved and stay unused.
        """
        ...


class RateLimiter:
    """Gives turns to the lanes of one member of a group.  label: names the handler in the log."""

    def __init__(self, handler: Handler, rate: Rate, timetable: RateLimitStore, label: str, clock: Clock) -> None:
        self._handler, self._timetable, self._label, self._clock = handler, timetable, label, clock
        self._interval = rate.per.total_seconds() / rate.calls
        self._asking = anyio.Lock(fast_acquire=True)
        self._next = self._free_at = self._reached = -inf
        self._left = self._used = 0  # turns of the stretch, of which the first that is left is at `_next`
        self._line_ends, self._at_its_end = -inf, 0  # the last turn for which postponed messages come, and how many

    async def wait(self) -> None:
        """Sleep until the next turn, or raise Postponed if that is not near.  Cancelled: the turn stays unused."""
        async with self._asking:
            turn = await self._take_turn()
        # A test's clock stands still, so a sleep that has ended is the only sign that its time has passed
        if (seconds := turn - max(self._clock.monotonic(), self._reached)) > 0:
            await anyio.sleep(seconds)
            self._reached = max(self._reached, turn)

    async def _take_turn(self) -> float:
        now = self._clock.monotonic()
        if self._left and (overdue := now - STRETCH_SECONDS - self._next) > 0:
            self._pass(min(self._left, int(overdue / self._interval) + 1))
        if not self._left and self._free_at - now <= NEAR_SECONDS:
            await self._reserve(self._turns_wanted(now))
        if not self._left:
            raise Postponed(self._place_in_line(), "it waits for its turn, because its handler has a rate")
        turn, self._used = self._next, self._used + 1
        self._pass(1)
        return turn

    def _pass(self, turns: int) -> None:
        self._next, self._left = self._next + turns * self._interval, self._left - turns

    def _turns_wanted(self, now: float) -> int:
        """Return how many turns to reserve: many save statements, but those that stay unused are lost to all."""
        is_busy = now < self._free_at + STRETCH_SECONDS
        return max(1, min(self._used * 2 if is_busy else self._used, int(STRETCH_SECONDS / self._interval)))

    async def _reserve(self, turns: int) -> None:
        """Reserve turns if they are near, and note when the time is free again."""
        try:
            wait = await self._timetable.reserve(self._handler, turns * self._interval, within=NEAR_SECONDS)
        except StoreUnavailable as error:
            logger.warning("%s waits, because its rate cannot be checked: %s", self._label, error)
            wait = STORE_PAUSE_SECONDS
        self._free_at = self._clock.monotonic() + wait
        if wait <= NEAR_SECONDS:
            self._next, self._left, self._used = self._free_at, turns, 0
            self._free_at += turns * self._interval

    def _place_in_line(self) -> float:
        """Return the seconds for which a message waits, so that messages come back no faster than they can run."""
        now, size = self._clock.monotonic(), self._handler.batch.size if self._handler.batch else 1
        if self._line_ends < self._free_at:
            self._line_ends, self._at_its_end = self._free_at, 0
        elif self._at_its_end >= size and self._line_ends - now < LONGEST_LINE_SECONDS:
            self._line_ends, self._at_its_end = self._line_ends + self._interval, 0
        self._at_its_end += 1
        return max(self._line_ends - now, NEAR_SECONDS)
