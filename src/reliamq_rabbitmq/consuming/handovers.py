"""Limits how many partitions a worker hands over at a time.

A handover is about a dozen writes to quorum queues. If all partitions moved at once, each would pause until the broker
had done nearly all of those writes.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

__all__ = ["HandoverLimit"]

MAX_HANDOVERS = 2
MAX_HANDOVER_SECONDS = 0.5
"""A slower handover no longer counts, because it may be waiting for a long job or an unresponsive queue."""


class HandoverLimit:
    """A semaphore whose slots expire."""

    def __init__(self) -> None:
        self._slots = asyncio.Semaphore(MAX_HANDOVERS)

    async def acquire(self) -> Callable[[], None]:
        """Wait for a slot, and return a function that releases it unless it has expired."""
        await self._slots.acquire()

        def release() -> None:
            if not expiry.cancelled():
                expiry.cancel()
                self._slots.release()

        expiry = asyncio.get_running_loop().call_later(MAX_HANDOVER_SECONDS, release)
        return release
