"""Applies a handler's circuit breaker and rate limit: each call either starts, or its message is postponed (C15).

Admission runs outside middleware and guard. A task that waits here therefore holds no transaction, lease or thread,
and the handler's timeout has not started.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Protocol, runtime_checkable

import anyio

from reliamq.consuming.circuit_breaker import BreakerStateMachine
from reliamq.consuming.rate_limiter import RateLimiter, RateLimitStore
from reliamq.consuming.time_limit import CALL, HANDLER, TimeLimit, is_stopped
from reliamq.handlers import Handler
from reliamq.runtime.clock import Clock
from reliamq.spi import ConfigurationError, EffectGuard

__all__ = ["Admission", "Run", "create_admission"]

Run = Callable[[], Awaitable[None]]

logger = logging.getLogger("reliamq.consuming")
CANARY_WAIT_SECONDS = 2.0
"""How long other calls wait for a canary call. This is real time even on a test clock, as the call takes real time."""


@runtime_checkable
class ChecksAvailability(Protocol):
    """A guard that can be unavailable for some messages while it works for others, as with tenant databases."""

    async def check_available(self) -> None:
        """Raise EffectBusy if the guard is known to be unavailable for the current message."""
        ...


def create_admission(
    handler: Handler, guard: EffectGuard, rate_limits: RateLimitStore | None, clock: Clock
) -> Admission | None:
    """Return the admission control of a handler, or None if it has neither a circuit breaker nor a rate limit."""
    label = f"topic '{handler.topic.name}', group '{handler.group}': handler {handler.name}"
    breaker = None if handler.outage is None else BreakerStateMachine(handler.outage, handler.retry, label, clock)

    if handler.rate is None:
        return None if breaker is None else Admission(breaker, None)
    if rate_limits is None:
        raise ConfigurationError(f"{label} has a rate limit, but its pipeline has no store for rate limits")

    limiter = RateLimiter(handler, handler.rate, rate_limits, label, clock)
    return Admission(breaker, limiter, guard if isinstance(guard, ChecksAvailability) else None)


class Admission:
    """Decides when the calls of one handler in one consumer may start."""

    def __init__(
        self, breaker: BreakerStateMachine | None, limiter: RateLimiter | None, guard: ChecksAvailability | None = None
    ) -> None:
        self._breaker = breaker
        self._limiter = limiter
        self._guard = guard
        self._canary = _Canary()

    @property
    def is_paused(self) -> bool:
        """True while the circuit breaker holds messages back."""
        return self._breaker is not None and self._breaker.is_paused

    def run(self, run: Run, message_id: str | None, limit: TimeLimit) -> Awaitable[None]:
        """Await `run` as soon as the handler may be called. `message_id` is None for a batch.

        Raises:
            Postponed: The handler may not be called now, or it failed with an error that indicates an outage.
        """
        if self._breaker is None:
            return self._run_rate_limited(run)
        return self._run_with_breaker(self._breaker, run, message_id, limit)

    async def _run_rate_limited(self, run: Run) -> None:
        if self._limiter is not None:
            # Otherwise the retries of one unavailable tenant could use up the rate limit of all tenants
            if self._guard is not None:
                await self._guard.check_available()
            await self._limiter.wait()
        await run()

    async def _run_with_breaker(
        self, breaker: BreakerStateMachine, run: Run, message_id: str | None, limit: TimeLimit
    ) -> None:
        has_waited = await self._canary.wait(again=lambda: breaker.is_failing)
        call = breaker.admit(message_id)
        self._canary.enter(is_failing=breaker.is_failing, has_waited=has_waited)

        try:
            await self._run_rate_limited(run)
        except (Exception, asyncio.CancelledError) as raised:
            error = _handler_error(raised, limit)
            if error is not None and (postponed := breaker.record_failure(call, error)):
                logger.debug("a call has failed, and no attempt counts", exc_info=error)
                raise postponed from error
            raise
        else:
            if limit.handler_ran:  # a skipped duplicate says nothing about the downstream system
                breaker.record_success(call)
        finally:
            breaker.leave(call)
            self._canary.leave()


def _handler_error(raised: BaseException, limit: TimeLimit) -> Exception | None:
    """Return the error with which a call failed, or None if the handler was not called or the worker is stopping."""
    if not limit.handler_ran or is_stopped():
        return None
    if isinstance(raised, Exception):
        return raised
    return limit.as_error() if limit.expired and limit.phase in (HANDLER, CALL) else None


class _Canary:
    """Lets one call go first while the downstream system's state is unknown, so that not all calls fail at once."""

    def __init__(self) -> None:
        self._running = 0
        self._call_ended: asyncio.Event | None = None  # exists while a canary runs; the end of any call sets it

    async def wait(self, *, again: Callable[[], bool]) -> bool:
        """Wait briefly for a running canary, and for the next ones while `again()`. Return whether there was one."""
        if self._call_ended is None:
            return False

        with anyio.move_on_after(CANARY_WAIT_SECONDS):
            await self._call_ended.wait()
            while self._call_ended is not None and again():
                await self._call_ended.wait()
        return True

    def enter(self, *, is_failing: bool, has_waited: bool) -> None:
        """Record the start of a call. It is the canary if it follows a failure or an idle period."""
        if self._call_ended is None and (is_failing or not (self._running or has_waited)):
            self._call_ended = asyncio.Event()
        self._running += 1

    def leave(self) -> None:
        """Record the end of a call."""
        self._running -= 1
        if self._call_ended is not None:
            self._call_ended.set()
            self._call_ended = None
