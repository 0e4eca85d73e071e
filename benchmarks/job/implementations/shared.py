"""Helpers for several implementations."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Coroutine
from contextlib import asynccontextmanager

import asyncpg

from benchmarks.job.workload import ASYNCPG_EFFECT, INSERT_PROCESSED, row_of
from benchmarks.orders import Order

ASYNCPG_PROCESSED = INSERT_PROCESSED.format("$1")


def create_pool(database: str, size: int) -> asyncpg.Pool:
    """Return a pool that, like reliamq's, spends no round trip on resetting a released connection."""

    async def skip_reset(connection: asyncpg.Connection) -> None:
        pass

    return asyncpg.create_pool(database, min_size=0, max_size=size, reset=skip_reset)


async def apply_once(pool: asyncpg.Pool, order: Order) -> None:
    """Insert the effect of an order, unless the order has been processed before."""
    async with pool.acquire() as connection, connection.transaction():
        if await connection.fetchval(ASYNCPG_PROCESSED, order.number):
            await connection.execute(ASYNCPG_EFFECT, *row_of(order))


@asynccontextmanager
async def in_background(*coroutines: Coroutine[object, None, object]) -> AsyncIterator[None]:
    """Run coroutines during the block, and cancel them at its end."""
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(coroutine) for coroutine in coroutines]
        yield
        for task in tasks:
            task.cancel()
