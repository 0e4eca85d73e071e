"""faststream-outbox as a relay to Kafka, as its tutorial writes it, with the settings that make it fastest here."""

from __future__ import annotations

import anyio
from faststream_outbox import OutboxBroker, make_outbox_table
from sqlalchemy import MetaData

from benchmarks.draining import asyncpg_engine, drained, tidy
from benchmarks.kafka import Kafka
from benchmarks.measuring import Reading
from benchmarks.orders import Order, order
from benchmarks.peers.faststream import OnKafka
from benchmarks.postgresql import Postgresql

QUEUE = "orders"
FASTEST = {"max_workers": 32, "fetch_batch_size": 500, "terminal_flush_batch_size": 100}
TABLE = make_outbox_table(MetaData(), table_name="faststream_outbox")


async def relay(kafka: Kafka, database: Postgresql, topic: str, rows: int) -> Reading:
    async with asyncpg_engine(database) as engine, OnKafka(kafka).client() as client:
        outbox, stop = OutboxBroker(engine, outbox_table=TABLE, logger=None), anyio.Event()

        @client.publisher(topic)
        @outbox.subscriber(QUEUE, min_fetch_interval=0.01, max_fetch_interval=0.1, **FASTEST)
        async def pass_on(order: Order) -> Order:
            return order

        async def run() -> None:
            async with outbox:
                await stop.wait()

        async with engine.begin() as connection:
            await connection.run_sync(TABLE.metadata.create_all)
            await outbox.publish_batch(*map(order, range(rows)), queue=QUEUE, session=connection)
        await tidy(database)
        return await drained(database, f"SELECT FROM {TABLE.name}", rows, [run()], stop)
