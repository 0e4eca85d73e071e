"""Runs independent requests concurrently, so that their round trips do not add up."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from typing import cast

from reliamq.runtime.tasks import run_concurrently

__all__ = ["MAX_CONCURRENCY", "MAX_READS", "both", "map_concurrently"]

MAX_CONCURRENCY = 8
MAX_READS = 256
"""The limit for calls that only read. The admin client combines most of their requests."""


async def map_concurrently[Item, Result](
    function: Callable[[Item], Awaitable[Result]], items: Iterable[Item], limit: int = MAX_CONCURRENCY
) -> list[Result]:
    """Return the results in the order of the items. The first exception cancels the other calls and is raised."""
    slots = asyncio.Semaphore(limit)

    async def call(item: Item) -> Result:
        async with slots:
            return await function(item)

    return await run_concurrently(map(call, items))


async def both[Result, Other](first: Awaitable[Result], second: Awaitable[Other]) -> tuple[Result, Other]:
    """Return both results. The first exception cancels the other call and is raised."""
    return cast("tuple[Result, Other]", tuple(await run_concurrently([first, second])))
