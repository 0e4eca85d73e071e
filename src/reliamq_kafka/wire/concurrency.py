"""Runs independent requests concurrently, so that their round trips do not add up."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from typing import TypeVar

from reliamq.runtime.tasks import end_tasks

__all__ = ["map_concurrently"]

Item = TypeVar("Item")
Result = TypeVar("Result")
MAX_CONCURRENCY = 8


async def map_concurrently(function: Callable[[Item], Awaitable[Result]], items: Iterable[Item]) -> list[Result]:
    """Return the results in the order of the items. The first exception cancels the other calls and is raised."""
    limit = asyncio.Semaphore(MAX_CONCURRENCY)

    async def call(item: Item) -> Result:
        async with limit:
            return await function(item)

    tasks = [asyncio.create_task(call(item), name="Kafka request") for item in items]
    try:
        return await asyncio.gather(*tasks)
    finally:
        await end_tasks({task for task in tasks if not task.done()})
