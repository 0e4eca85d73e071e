"""Limits how many partitions a worker hands over at a time.

A handover is about a dozen writes to quorum queues. If all partitions moved at once, each would pause until the broker
had done nearly all of those writes.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable

__all__ = ["HandoverLimit", "handover_delay", "leaving_delay"]

MAX_HANDOVERS = 2
MAX_HANDOVER_SECONDS = 0.5
"""A slower handover no longer counts, because it may be waiting for a long job or an unresponsive queue."""
SPREAD_SECONDS_PER_MEMBER = 0.5
MAX_SPREAD_SECONDS = 4.0
MAX_LEAVING_SECONDS = 1.5


def handover_delay(members: int) -> float:
    """Return how long a running consumer keeps serving a partition that is to move.

    The limit applies to each worker, so in a large group, many handovers would still coincide. In a deploy, the next
    change usually comes during the delay, so a partition moves once instead of twice.
    """
    return _spread(members) * random.uniform(0.5, 1.5)  # noqa: S311  # not for security


def leaving_delay(members: int) -> float:
    """Return how long a stopping consumer stays in its group, so that its worker's groups rebalance one by one."""
    return random.uniform(0, min(_spread(members), MAX_LEAVING_SECONDS))  # noqa: S311  # not for security


def _spread(members: int) -> float:
    return min(SPREAD_SECONDS_PER_MEMBER * max(0, members - 2), MAX_SPREAD_SECONDS)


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
