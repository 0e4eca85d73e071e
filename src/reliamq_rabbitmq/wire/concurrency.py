"""Runs the requests for several topics or groups at a time on one connection."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence

from reliamq.runtime.tasks import gather_all, gather_results, run_shielded
from reliamq_rabbitmq.wire.client import Connection

__all__ = ["map_concurrently"]


MAX_OPERATIONS = 8
CHANNELS_PER_OPERATION = 4
SLOW_SECONDS = 2.0
"""Each faster operation raises the concurrency, and each slower one halves it. When many processes start together, more
concurrency would only make them hold the topics' locks for longer, until others time out.
"""


async def map_concurrently[Item, Result](
    connection: Connection, operation: Callable[[Item], Awaitable[Result]], items: Sequence[Item]
) -> list[Result]:
    """Return the operation's result for each item, in order. After an error, only the running operations finish."""
    ceiling = min(MAX_OPERATIONS, max(1, connection.channel_max // CHANNELS_PER_OPERATION))
    limit = 1

    async def run(item: Item) -> Result:
        nonlocal limit
        started_at = time.monotonic()
        result = await operation(item)
        is_slow = time.monotonic() - started_at > SLOW_SECONDS
        limit = max(1, limit // 2) if is_slow else min(ceiling, limit + 1)
        return result

    tasks: list[asyncio.Task[Result]] = []
    running: set[asyncio.Task[Result]] = set()
    try:
        while len(tasks) < len(items):
            if len(running) < limit:
                tasks.append(asyncio.create_task(run(items[len(tasks)])))
                running.add(tasks[-1])
                continue

            done, running = await asyncio.wait(running, return_when=asyncio.FIRST_COMPLETED)
            if any(task.exception() for task in done):
                break
    except BaseException:
        for task in running:
            task.cancel()
        await run_shielded(gather_results(tasks))
        raise
    return await gather_all(tasks)
