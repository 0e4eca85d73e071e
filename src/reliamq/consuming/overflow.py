"""Moves postponed messages out of a consumer's read-ahead buffer before they fill it and block other messages."""

from __future__ import annotations

import heapq
from dataclasses import replace
from datetime import timedelta

from reliamq.parts.shares import LONG
from reliamq.runtime.clock import Clock
from reliamq.spi import Retry

__all__ = ["Overflow"]

MAX_IN_MEMORY = 250
"""Half of the smallest default read-ahead buffer, which is that of RabbitMQ."""
EXTRA_DELAY = LONG + timedelta(seconds=1)


class Overflow:
    """Turns short waits into non-blocking retries while many messages wait.

    Backends keep a message in memory during a short wait, and store it outside its partition during a long one. That
    breaks the order of its key, so a blocking retry is moved only if its message has no key.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._due_times: list[float] = []  # a heap, for the messages that wait in memory

    def place(self, retry: Retry) -> Retry:
        """Return the retry to settle in place of this one. It has the same delay, or a longer one."""
        if retry.delivery.message.key is not None and retry.keep_order:
            return retry
        if retry.delay > LONG:
            return replace(retry, keep_order=False)

        now = self._clock.monotonic()
        while self._due_times and self._due_times[0] <= now:
            heapq.heappop(self._due_times)

        if len(self._due_times) >= MAX_IN_MEMORY:
            # Adding a constant keeps the spacing that a rate limit gave to the messages
            return replace(retry, delay=retry.delay + EXTRA_DELAY, keep_order=False)

        heapq.heappush(self._due_times, now + retry.delay.total_seconds())
        return retry
