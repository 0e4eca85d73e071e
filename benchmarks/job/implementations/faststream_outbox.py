"""FastStream with faststream-outbox, whose relay sends each row to the broker.

The relay fetches more often and more rows than by default, and deletes sent rows in batches. On asyncpg, a commit
wakes it.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import anyio
from faststream_outbox import OutboxBroker, make_outbox_table
from sqlalchemy import MetaData
from sqlalchemy.ext.asyncio import AsyncSession

from benchmarks.job.implementations.faststream import FaststreamJob
from benchmarks.job.implementations.shared import SESSION_ORDER, open_engine
from benchmarks.job.workload import CALLERS, CONCURRENCY, RELAY, WORKER, PlaceOrder, Servers, parameters_of
from benchmarks.orders import Order

TABLE = make_outbox_table(MetaData(), table_name="outbox")
QUEUE = "orders"


class FaststreamOutboxJob(FaststreamJob):
    """The job with an outbox, whose relay sends `relay_concurrency` rows at once."""

    roles = (RELAY, WORKER)

    def __init__(self, servers: Servers, *, relay_concurrency: int = CONCURRENCY, **options: Any) -> None:
        super().__init__(servers, **options)
        self._relay_concurrency = relay_concurrency

    @asynccontextmanager
    async def producer(self) -> AsyncIterator[PlaceOrder]:
        async def place(order: Order) -> None:
            async with AsyncSession(engine) as session:
                await session.execute(SESSION_ORDER, parameters_of(order))
                await outbox.publish(order, queue=QUEUE, session=session)
                await session.commit()

        async with self.connect() as transport:
            await transport.declare()

        async with open_engine(self.servers.database, self.driver, CALLERS) as engine:
            async with engine.begin() as connection:
                await connection.run_sync(TABLE.metadata.create_all)

            async with OutboxBroker(engine, outbox_table=TABLE, logger=None) as outbox:
                yield place

    async def serve(self, role: str, stop: anyio.Event) -> None:
        await (self._run_relay(stop) if role == RELAY else super().serve(role, stop))

    async def _run_relay(self, stop: anyio.Event) -> None:
        connections = self._relay_concurrency + 2  # each of its workers keeps one, and so does its fetch loop
        async with open_engine(self.servers.database, self.driver, connections) as engine, self.connect() as transport:
            outbox = OutboxBroker(engine, outbox_table=TABLE, logger=None)

            @outbox.subscriber(
                QUEUE,
                max_workers=self._relay_concurrency,
                fetch_batch_size=self.prefetch,
                terminal_flush_batch_size=100,
                min_fetch_interval=0.01,
                max_fetch_interval=0.1,
                lease_ttl_seconds=self.recovery_seconds or 60,
            )
            async def relay(order: Order) -> None:
                await transport.publish(order)

            async with outbox:
                await stop.wait()
