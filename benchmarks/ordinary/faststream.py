"""The service with FastStream: `python -m benchmarks.ordinary.faststream declare|produce|work [outbox]`.

It acknowledges late, and deduplicates by hand. Otherwise it has FastStream's defaults. With `outbox`, the producer
writes to faststream-outbox, and each worker also runs a relay. Each process imports only the library of its broker.
"""

import asyncio
import gc
import os
import sys
from collections.abc import Callable
from contextlib import AsyncExitStack

from faststream import AckPolicy, Context
from sqlalchemy import MetaData, make_url, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
lazy from faststream.kafka import KafkaBroker
lazy from faststream.rabbit import Channel, QueueType, RabbitBroker, RabbitQueue
lazy from faststream.redis import RedisBroker, StreamSub
lazy from faststream_outbox import OutboxBroker, make_outbox_table

from benchmarks.job.workload import INSERT_PROCESSED
from benchmarks.orders import Order
from benchmarks.ordinary.workload import (
    CALLERS,
    INSERT_EFFECT,
    INSERT_ORDER,
    produce,
    report_ready,
    stop_on_sigterm,
    topic_names,
)
lazy from benchmarks.job.implementations.faststream import KAFKA_PARTITIONS
lazy from benchmarks.kafka import create_topic

GROUP = "books"
QUEUE = "orders"
PROCESSED = text(INSERT_PROCESSED.format(":number"))
LATE_ACKNOWLEDGEMENT = AckPolicy.NACK_ON_ERROR


class Kafka:
    def __init__(self, url: str) -> None:
        self._addresses = url.removeprefix("kafka://").split(",")
        self.broker = KafkaBroker(self._addresses, acks="all", enable_idempotence=True, logger=None)

    async def declare(self, topic: str) -> None:
        await create_topic(self._addresses, topic, KAFKA_PARTITIONS)

    async def publish(self, topic: str, order: Order) -> None:
        await self.broker.publish(order, topic, key=order.account.encode())

    def subscriber(self, topic: str) -> Callable[..., object]:
        return self.broker.subscriber(
            topic, group_id=topic, auto_offset_reset="earliest", ack_policy=LATE_ACKNOWLEDGEMENT
        )


class Rabbitmq:
    def __init__(self, url: str) -> None:
        self.broker = RabbitBroker(url, default_channel=Channel(on_return_raises=True), logger=None)

    async def declare(self, topic: str) -> None:
        await self.broker.declare_queue(RabbitQueue(topic, QueueType.QUORUM, durable=True))

    async def publish(self, topic: str, order: Order) -> None:
        await self.broker.publish(order, topic, persist=True)

    def subscriber(self, topic: str) -> Callable[..., object]:
        queue = RabbitQueue(topic, QueueType.QUORUM, durable=True)
        return self.broker.subscriber(queue, ack_policy=LATE_ACKNOWLEDGEMENT)


class Redis:
    def __init__(self, url: str) -> None:
        self.broker = RedisBroker(url, logger=None)

    async def declare(self, topic: str) -> None:
        client = await self.broker.connect()
        await client.xgroup_create(topic, GROUP, mkstream=True)

    async def publish(self, topic: str, order: Order) -> None:
        await self.broker.publish(order, stream=topic)

    def subscriber(self, topic: str) -> Callable[..., object]:
        stream = StreamSub(topic, group=GROUP, consumer=os.environ["SCALE_PROCESS"])
        return self.broker.subscriber(stream=stream, ack_policy=LATE_ACKNOWLEDGEMENT)


TRANSPORTS = {"kafka": Kafka, "amqp": Rabbitmq, "redis": Redis}


class Service:
    """The roles of the service. Only asyncpg gives faststream-outbox its notifications, so it has that driver."""

    def __init__(self, has_outbox: bool) -> None:
        client_url = os.environ["ORDINARY_CLIENT_URL"]
        driver = "postgresql+asyncpg" if has_outbox else "postgresql+psycopg"
        database = make_url(os.environ["RELIAMQ_DATABASE"]).set(drivername=driver)

        self._transport = TRANSPORTS[client_url.partition(":")[0]](client_url)
        self._engine = create_async_engine(database, pool_size=CALLERS, pool_use_lifo=True)
        self._tables = MetaData()
        self._outbox = None
        if has_outbox:
            table = make_outbox_table(self._tables, table_name="outbox")
            self._outbox = OutboxBroker(self._engine, outbox_table=table, logger=None)

    async def declare(self) -> None:
        async with self._engine.begin() as connection:
            await connection.execute(text("CREATE TABLE processed (number integer PRIMARY KEY)"))
            await connection.run_sync(self._tables.create_all)

        async with self._transport.broker:
            await asyncio.gather(*map(self._transport.declare, topic_names()))

    async def produce(self) -> None:
        async with self._outbox or self._transport.broker:
            await produce(self._place)

    async def work(self) -> None:
        stop = stop_on_sigterm()
        for topic in topic_names():
            self._transport.subscriber(topic)(self._apply)

        async with AsyncExitStack() as stack:
            await stack.enter_async_context(self._transport.broker)
            await self._transport.broker.start()
            if self._outbox:
                self._outbox.subscriber(QUEUE, max_workers=4)(self._relay)
                await stack.enter_async_context(self._outbox)

            gc.freeze()  # as `reliamq run` does
            await report_ready()
            await stop.wait()

    async def _place(self, topic: str, order: Order) -> None:
        async with AsyncSession(self._engine) as session, session.begin():
            await session.execute(INSERT_ORDER, {"number": order.number})
            if self._outbox:
                await self._outbox.publish(order, queue=QUEUE, session=session, headers={"topic": topic})

        if not self._outbox:
            await self._transport.publish(topic, order)

    async def _relay(self, order: Order, topic: str = Context("message.headers.topic")) -> None:
        await self._transport.publish(topic, order)

    async def _apply(self, order: Order) -> None:
        async with AsyncSession(self._engine) as session, session.begin():
            if await session.scalar(PROCESSED, {"number": order.number}):
                await session.execute(INSERT_EFFECT, {"number": order.number})


async def main(role: str, *flags: str) -> None:
    await getattr(Service(has_outbox="outbox" in flags), role)()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
