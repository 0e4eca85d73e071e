"""Stands before a handler that has an `Outage` or a `Rate`, and lets a call pass or postpones its message (C15).

The gate is outside of middleware and guard.  So a lane that waits here holds no transaction, lease or thread, and the
handler's timeout has not begun.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Protocol, runtime_checkable

import anyio

from reliamq.consuming.circuit_breaker import Breaker
from reliamq.consuming.rate_limiter import RateLimiter, RateLimitStore
from reliamq.consuming.time_limit import HANDLER, TimeLimit, is_stopped
from reliamq.handlers import Handler
from reliamq.runtime.clock import Clock
from reliamq.spi import ConfigurationError, EffectGuard

__all__ = ["Admission", "Run", "gate_for"]

Run = Callable[[], Awaitable[None]]

logger = logging.getLogger("reliamq.consuming")
HOLD_SECONDS = 2.0
"""How long a call waits for one that has gone ahead.  These are real seconds, because that call takes real time."""


@runtime_checkable
class ChecksAvailability(Protocol):
    """A guard that can be unavailable for some messages while it works for others, as with tenant databases."""

    async def check_available(self) -> None:
        """Raise EffectBusy if the guard is known to be unavailable for the current message."""
        ...


def gate_for(handler: Handler, guard: EffectGuard, timetable: RateLimitStore | None, clock: Clock) -> Admission | None:
    """Return the gate of a handler, or None if it needs none."""
    label = f"topic '{handler.topic.name}', group '{handler.group}': handler {handler.name}"
    breaker = None if handler.outage is None else Breaker(handler.outage, handler.retry, label, clock)
    if handler.rate is None:
        return None if breaker is None else Admission(breaker, None)
    if timetable is None:
        raise ConfigurationError(f"{label} has a rate, and its pipeline has no timetable")
    limiter = RateLimiter(handler, handler.rate, timetable, label, clock)
    return Admission(breaker, limiter, guard if isinstance(guard, ChecksAvailability) else None)


class Admission:
    """Decides for one handler in one member of a group when its calls begin."""

    def __init__(
        self, breaker: Breaker | None, pacer: RateLimiter | None, guard: ChecksAvailability | None = None
    ) -> None:
        self._guard = guard
        self._breaker, self._pacer, self._scouting = breaker, pacer, _Scouting()

    @property
    def is_paused(self) -> bool:
        """True while the handler pauses because of an outage."""
        return self._breaker is not None and self._breaker.is_paused

    def run(self, run: Run, message: str | None, limit: TimeLimit) -> Awaitable[None]:
        """Call the handler, by `run`, when it may be called.  message: the id of its message; None for a batch.

        Raises Postponed instead of calling it, or from an error of the handler that an outage explains.
        """
        return self._paced(run) if self._breaker is None else self._watched(self._breaker, run, message, limit)

    async def _paced(self, run: Run) -> None:
        if self._pacer is not None:
            # Otherwise the retries of one unavailable tenant could use up the rate limit of all tenants
            if self._guard is not None:
                await self._guard.check_available()
            await self._pacer.wait()
        await run()

    async def _watched(self, breaker: Breaker, run: Run, message: str | None, limit: TimeLimit) -> None:
        """Call the handler if the breaker admits the call, and tell the breaker how the call has ended."""
        has_waited = await self._scouting.wait(again=lambda: breaker.has_doubts)
        call = breaker.admit(message)
        self._scouting.enter(has_doubts=breaker.has_doubts, has_waited=has_waited)
        try:
            await self._paced(run)
        except (Exception, asyncio.CancelledError) as ending:
            error = _failure(ending, limit)
            if error is not None and (postponed := breaker.excuse(call, error)):
                logger.debug("a call has failed, and no attempt counts", exc_info=error)
                raise postponed from error
            raise
        else:
            if limit.handler_ran:  # a duplicate says nothing about the other system
                breaker.succeeded(call)
        finally:
            breaker.leave(call)
            self._scouting.leave()


def _failure(ending: BaseException, limit: TimeLimit) -> Exception | None:
    """Return the error with which a call has failed, or None if the handler was not called or the worker stops."""
    if not limit.handler_ran or is_stopped():
        return None
    if isinstance(ending, Exception):
        return ending
    return limit.as_error() if limit.expired and limit.phase == HANDLER else None


class _Scouting:
    """Sends one call ahead when nobody knows whether the other system is up, so that not all lanes fail at once."""

    def __init__(self) -> None:
        self._running = 0
        self._news: asyncio.Event | None = None  # while a call is ahead; the end of any call sets it

    async def wait(self, *, again: Callable[[], bool]) -> bool:
        """Wait briefly for a call that is ahead, and return whether there was one.  again: also for the next one?"""
        if self._news is None:
            return False
        with anyio.move_on_after(HOLD_SECONDS):
            await self._news.wait()
            while self._news is not None and again():
                await self._news.wait()
        return True

    def enter(self, *, has_doubts: bool, has_waited: bool) -> None:
        """Note that a call begins.  It goes ahead after a failure, and after a quiet time in which no call ran."""
        if self._news is None and (has_doubts or not (self._running or has_waited)):
            self._news = asyncio.Event()
        self._running += 1

    def leave(self) -> None:
        """Note that a call has ended."""
        self._running -= 1
        if self._news is not None:
            self._news.set()
            self._news = None
