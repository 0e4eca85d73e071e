"""Makes an attempt wait for its subscription's fair share of the worker's connections or threads.

A slot covers only the guard, so a message holds none while it waits for a rate limit, a download or a middleware. An
attempt never holds two slots, so there is no deadlock.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Hashable
from dataclasses import dataclass

from reliamq.consuming.time_limit import TimeLimit
from reliamq.runtime.fair_limiter import FairLimiter, Slot

__all__ = ["Slots"]


@dataclass(frozen=True, slots=True)
class Slots:
    """One subscription's access to one kind of slot.

    Attributes:
        find_limiter: Returns the limiter for the current attempt, which can depend on its tenant, or None for no limit.
        key: Identifies the subscription.
        record_wait: Called with the seconds of each wait.
    """

    find_limiter: Callable[[], FairLimiter | None]
    key: Hashable
    record_wait: Callable[[float], None]

    async def run[*Ts, T](self, limit: TimeLimit, function: Callable[[*Ts], Awaitable[T]], *arguments: *Ts) -> T:
        """Await a function in a slot. If the attempt is withdrawn while it waits, it ends as a cancelled one."""
        if (limiter := self.find_limiter()) is None:
            return await function(*arguments)

        slot = limiter.try_acquire(self.key) or await self._wait(limiter, limit)
        try:
            return await function(*arguments)
        finally:
            if limit.thread_effects == "transaction":  # the thread still has its connection
                limiter.add_late(lambda: bool(limit.thread_effects))
            limiter.release(slot, was_used=limit.handler_ran)

    async def _wait(self, limiter: FairLimiter, limit: TimeLimit) -> Slot:
        began = time.monotonic()
        limit.begin_wait()
        try:
            # The result of an external call is stored before further calls are made
            slot = await limiter.acquire(self.key, is_urgent=limit.handler_ran)
        finally:
            limit.is_waiting = False
            self.record_wait(time.monotonic() - began)

        if not limit.resume():
            limiter.release(slot, was_used=False)
            raise asyncio.CancelledError
        return slot
