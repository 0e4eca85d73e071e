"""Bounds the memory for bodies that a consumer downloads, which `worker.prefetch_bytes` cannot see on arrival (C10)."""

from __future__ import annotations

import asyncio
from collections import deque

__all__ = ["ByteBudget"]


class ByteBudget:
    """A semaphore for bytes. Requests are served in order, and one that exceeds the limit is served alone.

    An attempt reserves all its bytes in one request, and then waits for no other attempt, so there is no deadlock.
    """

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self._used = 0
        self._waiting: deque[tuple[int, asyncio.Future[bool]]] = deque()

    async def reserve(self, size: int) -> bool:
        """Wait for room, and return True. After False (see `refuse_waiting`) or a cancellation, nothing is reserved."""
        if not self._waiting and self._fits(size):
            self._used += size
            return True

        granted: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self._waiting.append((size, granted))
        try:
            return await granted
        except asyncio.CancelledError:
            was_granted = granted.done() and not granted.cancelled() and granted.result()
            self.release(size if was_granted else 0)  # the requests behind this one may fit
            raise

    def release(self, size: int) -> None:
        """Return reserved bytes, and serve the requests that now fit."""
        self._used -= size

        while self._waiting:
            wanted, granted = self._waiting[0]
            if not granted.cancelled():
                if not self._fits(wanted):
                    return
                self._used += wanted
                granted.set_result(True)
            self._waiting.popleft()

    def refuse_waiting(self) -> None:
        """Make every `reserve` that is waiting return False."""
        while self._waiting:
            _, granted = self._waiting.popleft()
            if not granted.cancelled():
                granted.set_result(False)

    def _fits(self, size: int) -> bool:
        return not self._used or self._used + size <= self.limit
