"""Enforces a handler's `RateLimit` across all workers.

Each worker reserves a short span of time in a shared store, and gets one *slot* for each call that fits into the span.
A handler task sleeps until its slot if that is near. Otherwise its message is postponed, and waits at the broker.
All times are monotonic seconds of the application's clock.
"""

from __future__ import annotations

import logging
from math import inf
from typing import Protocol

import anyio

from reliamq.consuming.postponed import Postponed
from reliamq.handlers import Handler, RateLimit
from reliamq.runtime.clock import Clock
from reliamq.spi import StoreUnavailable

__all__ = ["RateLimitStore", "RateLimiter"]

logger = logging.getLogger("reliamq.consuming")
MAX_SLEEP_SECONDS = 0.5
SPAN_SECONDS = 0.1
"""A busy worker reserves this much time at once. A slot that is overdue by this much is discarded."""
MAX_POSTPONE_SECONDS = 3600.0
STORE_RETRY_SECONDS = 2.0


class RateLimitStore(Protocol):
    """Stores, for each handler, until when its slots are reserved."""

    async def reserve(self, handler: Handler, seconds: float, *, within: float) -> float:
        """Return in how many seconds unreserved time begins. If that is at most `within`, reserve `seconds` of it.

        Raises:
            StoreUnavailable: The time may be reserved anyway, and then stays unused. The same holds on cancellation.
        """
        ...


class RateLimiter:
    """Limits how often one consumer calls a handler. `label` names the handler in the log."""

    def __init__(self, handler: Handler, rate: RateLimit, store: RateLimitStore, label: str, clock: Clock) -> None:
        self._handler = handler
        self._store = store
        self._label = label
        self._clock = clock
        self._interval = rate.per.total_seconds() / rate.calls
        self._lock = anyio.Lock(fast_acquire=True)

        # The reserved span
        self._next_slot = -inf
        self._slots_left = 0
        self._slots_used = 0
        self._free_at = -inf  # when unreserved time begins, as far as this worker knows
        self._slept_until = -inf

        # The last slot for which postponed messages return, and how many of them return for it
        self._queue_end = -inf
        self._queued_at_end = 0

    async def wait(self) -> None:
        """Sleep until the next slot, or raise Postponed if it is not near. If cancelled, the slot stays unused."""
        async with self._lock:
            slot = await self._take_slot()

        # A test clock stands still, so a finished sleep is the only evidence that its time has passed
        if (seconds := slot - max(self._clock.monotonic(), self._slept_until)) > 0:
            await anyio.sleep(seconds)
            self._slept_until = max(self._slept_until, slot)

    async def _take_slot(self) -> float:
        now = self._clock.monotonic()
        if self._slots_left and (overdue := now - SPAN_SECONDS - self._next_slot) > 0:
            self._advance(min(self._slots_left, int(overdue / self._interval) + 1))

        if not self._slots_left and self._free_at - now <= MAX_SLEEP_SECONDS:
            await self._reserve(self._slots_wanted(now))
        if not self._slots_left:
            raise Postponed(self._enqueue(), "it waits for the rate limit of its handler")

        slot = self._next_slot
        self._slots_used += 1
        self._advance(1)
        return slot

    def _advance(self, slots: int) -> None:
        self._next_slot += slots * self._interval
        self._slots_left -= slots

    def _slots_wanted(self, now: float) -> int:
        """Return how many slots to reserve. More save round trips, but unused ones are lost to all workers."""
        is_busy = now < self._free_at + SPAN_SECONDS
        expected = self._slots_used * 2 if is_busy else self._slots_used
        return max(1, min(expected, int(SPAN_SECONDS / self._interval)))

    async def _reserve(self, slots: int) -> None:
        """Reserve slots if they are near, and record when unreserved time begins."""
        try:
            wait = await self._store.reserve(self._handler, slots * self._interval, within=MAX_SLEEP_SECONDS)
        except StoreUnavailable as error:
            logger.warning("%s waits, because its rate limit cannot be checked: %s", self._label, error)
            wait = STORE_RETRY_SECONDS

        self._free_at = self._clock.monotonic() + wait
        if wait <= MAX_SLEEP_SECONDS:
            self._next_slot = self._free_at
            self._slots_left = slots
            self._slots_used = 0
            self._free_at += slots * self._interval

    def _enqueue(self) -> float:
        """Return the delay for one more postponed message, so that messages return no faster than they can run."""
        now = self._clock.monotonic()
        messages_per_call = self._handler.batch.size if self._handler.batch else 1

        if self._queue_end < self._free_at:
            self._queue_end = self._free_at
            self._queued_at_end = 0
        elif self._queued_at_end >= messages_per_call and self._queue_end - now < MAX_POSTPONE_SECONDS:
            self._queue_end += self._interval
            self._queued_at_end = 0

        self._queued_at_end += 1
        return max(self._queue_end - now, MAX_SLEEP_SECONDS)
