"""FastStream with its safest settings on each broker. The producer publishes after the commit."""

from __future__ import annotations

import asyncio
import os
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import anyio
from faststream import AckPolicy
from faststream.kafka import KafkaBroker
from faststream.rabbit import Channel, QueueType, RabbitBroker, RabbitQueue
from faststream.redis import RedisBroker, StreamSub
from sqlalchemy.ext.asyncio import AsyncSession

from benchmarks.job.implementations.shared import SESSION_ORDER, PeerJob, apply_once_with_session, open_engine
from benchmarks.job.workload import CALLERS, PlaceOrder, Servers, parameters_of
from benchmarks.kafka import create_topic
from benchmarks.orders import Order

KAFKA_PARTITIONS = 12
"""As many as reliamq has by default."""
GROUP = "bench"


class Transport(ABC):
    """What differs between brokers. `broker` is FastStream's broker object."""

    def __init__(self, job: PeerJob) -> None:
        self._job = job
        self._url = job.servers.client_url
        self._topic = job.servers.topic
        self.broker = self._create_broker()

    @abstractmethod
    def _create_broker(self) -> Any: ...

    @abstractmethod
    async def declare(self) -> None:
        """Create the topic unless it exists, so that it keeps the orders until the worker has started."""

    @abstractmethod
    async def publish(self, order: Order) -> None:
        """Publish an order, and wait for the broker's confirmation."""

    @abstractmethod
    def subscriber(self) -> Callable[..., object]:
        """Return the decorator for a handler whose message is acknowledged after it has returned."""


class KafkaTransport(Transport):
    @property
    def _addresses(self) -> list[str]:
        return self._url.removeprefix("kafka://").split(",")

    def _create_broker(self) -> KafkaBroker:
        return KafkaBroker(self._addresses, acks="all", enable_idempotence=True, logger=None)

    async def declare(self) -> None:
        await create_topic(self._addresses, self._topic, KAFKA_PARTITIONS)

    async def publish(self, order: Order) -> None:
        await self.broker.publish(order, self._topic, key=order.account.encode())

    def subscriber(self) -> Callable[..., object]:
        return self.broker.subscriber(
            self._topic,
            group_id=self._topic,
            auto_offset_reset="earliest",
            ack_policy=AckPolicy.NACK_ON_ERROR,
            max_workers=self._job.concurrency,
            session_timeout_ms=1000 * (self._job.recovery_seconds or 10),
            heartbeat_interval_ms=1000,  # its consumers need one interval to divide the partitions
        )


class RabbitmqTransport(Transport):
    @property
    def _queue(self) -> RabbitQueue:
        return RabbitQueue(self._topic, QueueType.QUORUM, durable=True)

    def _create_broker(self) -> RabbitBroker:
        channel = Channel(prefetch_count=self._job.prefetch, publisher_confirms=True, on_return_raises=True)
        return RabbitBroker(self._url, default_channel=channel, logger=None)

    async def declare(self) -> None:
        await self.broker.declare_queue(self._queue)

    async def publish(self, order: Order) -> None:
        await self.broker.publish(order, self._topic, persist=True)

    def subscriber(self) -> Callable[..., object]:
        return self.broker.subscriber(self._queue, ack_policy=AckPolicy.NACK_ON_ERROR)


class RedisTransport(Transport):
    def _create_broker(self) -> RedisBroker:
        return RedisBroker(self._url, logger=None)

    async def declare(self) -> None:
        client = await self.broker.connect()
        if not await client.exists(self._topic):
            await client.xgroup_create(self._topic, GROUP, mkstream=True)

    async def publish(self, order: Order) -> None:
        await self.broker.publish(order, stream=self._topic)

    def subscriber(self) -> Callable[..., object]:
        stream = StreamSub(
            self._topic,
            group=GROUP,
            consumer=f"worker-{os.getpid()}",
            max_records=self._job.prefetch,
            claim_min_idle_time=1000 * (self._job.recovery_seconds or 30),
        )
        workers = self._job.concurrency
        return self.broker.subscriber(stream=stream, ack_policy=AckPolicy.NACK_ON_ERROR, max_workers=workers)


TRANSPORTS = {"kafka": KafkaTransport, "amqp": RabbitmqTransport, "redis": RedisTransport}


class FaststreamJob(PeerJob):
    """The job with FastStream, and sessions on `driver`."""

    def __init__(self, servers: Servers, *, driver: str = "asyncpg", **options: Any) -> None:
        super().__init__(servers, **options)
        self.driver = driver

    @asynccontextmanager
    async def connect(self) -> AsyncIterator[Transport]:
        transport = TRANSPORTS[self.servers.protocol](self)
        async with transport.broker:
            yield transport

    @asynccontextmanager
    async def producer(self) -> AsyncIterator[PlaceOrder]:
        async def place(order: Order) -> None:
            async with AsyncSession(engine) as session:
                await session.execute(SESSION_ORDER, parameters_of(order))
                await session.commit()
            await transport.publish(order)

        async with open_engine(self.servers.database, self.driver, CALLERS) as engine, self.connect() as transport:
            await transport.declare()
            yield place

    async def serve(self, role: str, stop: anyio.Event) -> None:
        slots = asyncio.Semaphore(self.concurrency)  # on RabbitMQ, FastStream starts every prefetched message
        async with (
            open_engine(self.servers.database, self.driver, self.concurrency) as engine,
            self.connect() as transport,
        ):

            @transport.subscriber()
            async def apply(order: Order) -> None:
                async with slots:
                    await apply_once_with_session(engine, order)

            await transport.broker.start()
            await stop.wait()
