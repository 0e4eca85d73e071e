"""faststream-outbox with its table as the queue, and sessions on asyncpg.

It fetches more often and more rows than by default, and deletes finished rows in batches.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import anyio
from faststream_outbox import OutboxBroker, make_outbox_table
from sqlalchemy import MetaData
from sqlalchemy.ext.asyncio import AsyncSession

from benchmarks.job.implementations.shared import SESSION_ORDER, Job, apply_once_with_session, open_engine
from benchmarks.job.workload import CALLERS, CONCURRENCY, PlaceOrder, parameters_of
from benchmarks.orders import Order

WORKER_POOL_SIZE = 3 * CONCURRENCY
"""Enough for the handlers, the fetches, and the connection that each of its workers keeps."""
TABLE = make_outbox_table(MetaData(), table_name="outbox")
QUEUE = "orders"


class FaststreamJob(Job):
    @asynccontextmanager
    async def producer(self) -> AsyncIterator[PlaceOrder]:
        async def place(order: Order) -> None:
            async with AsyncSession(engine) as session:
                await session.execute(SESSION_ORDER, parameters_of(order))
                await broker.publish(order, queue=QUEUE, session=session)
                await session.commit()

        async with open_engine(self.servers.database, "asyncpg", CALLERS) as engine:
            async with engine.begin() as connection:
                await connection.run_sync(TABLE.metadata.create_all)

            async with OutboxBroker(engine, outbox_table=TABLE, logger=None) as broker:
                yield place

    async def serve(self, role: str, stop: anyio.Event) -> None:
        async with open_engine(self.servers.database, "asyncpg", WORKER_POOL_SIZE) as engine:
            broker = OutboxBroker(engine, outbox_table=TABLE, logger=None)

            @broker.subscriber(
                QUEUE,
                max_workers=CONCURRENCY,
                fetch_batch_size=100,
                terminal_flush_batch_size=100,
                min_fetch_interval=0.01,
                max_fetch_interval=0.1,
            )
            async def apply(order: Order) -> None:
                await apply_once_with_session(engine, order)

            await broker.start()
            await stop.wait()
            await broker.stop()
