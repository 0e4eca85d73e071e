"""faststream-outbox with its table as the queue, and sessions on asyncpg.

It fetches more often and more rows than by default, and deletes finished rows in batches.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager

from faststream_outbox import OutboxBroker, make_outbox_table
from sqlalchemy import MetaData, make_url, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from benchmarks.job.workload import (
    CONCURRENCY,
    INSERT_PROCESSED,
    SQLALCHEMY_EFFECT,
    SQLALCHEMY_ORDER,
    PlaceOrder,
    Servers,
    parameters_of,
)
from benchmarks.orders import Order

POOL_SIZE = 64
"""Enough for the callers, the handlers, and the connection that each of its workers keeps."""
ORDER = text(SQLALCHEMY_ORDER)
EFFECT = text(SQLALCHEMY_EFFECT)
PROCESSED = text(INSERT_PROCESSED.format(":number"))


@asynccontextmanager
async def run(servers: Servers) -> AsyncIterator[PlaceOrder]:
    engine = create_async_engine(make_url(servers.database).set(drivername="postgresql+asyncpg"), pool_size=POOL_SIZE)
    table = make_outbox_table(MetaData(), table_name="outbox")
    broker = OutboxBroker(engine, outbox_table=table, logger=None)

    @broker.subscriber(
        "orders",
        max_workers=CONCURRENCY,
        fetch_batch_size=100,
        terminal_flush_batch_size=100,
        min_fetch_interval=0.01,
        max_fetch_interval=0.1,
    )
    async def apply(order: Order) -> None:
        async with AsyncSession(engine) as session, session.begin():
            if await session.scalar(PROCESSED, {"number": order.number}):
                await session.execute(EFFECT, parameters_of(order))

    async def place(order: Order) -> None:
        async with AsyncSession(engine) as session, session.begin():
            await session.execute(ORDER, parameters_of(order))
            await broker.publish(order, queue="orders", session=session)

    async with AsyncExitStack() as stack:
        stack.push_async_callback(engine.dispose)
        async with engine.begin() as connection:
            await connection.run_sync(table.metadata.create_all)

        await broker.start()
        stack.push_async_callback(broker.stop)
        yield place
