"""pgqueuer as its tuning guide recommends: a pool for producers, a connection for the manager, and larger fetches."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager

import asyncpg
from pgqueuer import AsyncpgDriver, Job, Queries, QueueManager

from benchmarks.job.implementations.shared import apply_once, create_pool
from benchmarks.job.workload import ASYNCPG_ORDER, CALLERS, CONCURRENCY, PlaceOrder, Servers, row_of
from benchmarks.orders import Order

FETCH_SIZE = 100


@asynccontextmanager
async def run(servers: Servers) -> AsyncIterator[PlaceOrder]:
    async with AsyncExitStack() as stack:
        callers = await stack.enter_async_context(create_pool(servers.database, CALLERS))
        workers = await stack.enter_async_context(create_pool(servers.database, CONCURRENCY))
        manager_connection = await asyncpg.connect(servers.database)
        stack.push_async_callback(manager_connection.close)

        queries = Queries(AsyncpgDriver(manager_connection))
        await queries.install()
        manager = QueueManager(queries)

        @manager.entrypoint("apply")
        async def apply(job: Job) -> None:
            await apply_once(workers, Order.model_validate_json(job.payload))

        async def place(order: Order) -> None:
            async with callers.acquire() as connection, connection.transaction():
                await connection.execute(ASYNCPG_ORDER, *row_of(order))
                await Queries(AsyncpgDriver(connection)).enqueue("apply", order.model_dump_json().encode())

        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(manager.run(batch_size=FETCH_SIZE))
            yield place
            manager.shutdown.set()
