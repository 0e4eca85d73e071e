"""FastStream as a contestant: with its safest settings, and on Kafka also with its default, which can lose messages.

It publishes a model with the two headers that it writes by itself, and consumes with one handler, as its tutorial does.
"""

from __future__ import annotations

import uuid
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

from faststream import AckPolicy
from faststream.kafka import KafkaBroker
from faststream.nats import JStream, NatsBroker, NatsMessage, PullSub
from faststream.rabbit import Channel, QueueType, RabbitBroker, RabbitQueue
from faststream.redis import RedisBroker, StreamSub

from benchmarks.broker import BATCH, Broker
from benchmarks.measuring import CALLERS, Clock, Reading, Send
from benchmarks.orders import Order, order

SAFE = AckPolicy.NACK_ON_ERROR
Consumers = Mapping[str, Callable[[], Awaitable[Reading]]]


class FastStream(ABC):
    """FastStream on one broker.  most: how many messages its safe consumer gets; it would take too long for all."""

    most: int

    def __init__(self, broker: Any) -> None:
        self._broker = broker

    @abstractmethod
    def client(self) -> Any:
        """Return FastStream's broker object, not yet connected."""

    @abstractmethod
    def publish(self, client: Any, topic: str, order: Order) -> Awaitable[object]:
        """Publish an order, and wait for its confirmation."""

    @abstractmethod
    async def subscribe(self, client: Any, topic: str, clock: Clock) -> None:
        """Add a handler that acknowledges each order after it has told the clock."""

    @asynccontextmanager
    async def publishing(self, topic: str, text: str) -> AsyncIterator[Send]:
        async with self.client() as client:
            yield lambda number: self.publish(client, topic, order(number, text))

    def consumers(self, topic: str, messages: int) -> Consumers:
        """Return the turn of each of its consumers, by the name of the contestant."""
        return {"FastStream": partial(self._consume, self.subscribe, topic, min(messages, self.most))}

    async def _consume(self, subscribe: Callable[..., Awaitable[None]], topic: str, messages: int) -> Reading:
        clock = Clock(messages)
        async with self.client() as client:
            await subscribe(client, topic, clock)
            await client.start()
            await clock.finished.wait()
        return clock.reading


def _handler(clock: Clock) -> Callable[[Order], Awaitable[None]]:
    async def handle(order: Order) -> None:
        clock.handled()

    return handle


class OnKafka(FastStream):
    """Its safe setting commits after each message.  Its default commits on a timer, whatever was handled."""

    most = 300

    def client(self) -> KafkaBroker:
        return KafkaBroker(self._broker.addresses, acks="all", enable_idempotence=True, logger=None)

    def publish(self, client: KafkaBroker, topic: str, order: Order) -> Awaitable[object]:
        return client.publish(order, topic, key=order.account.encode())

    async def subscribe(self, client: KafkaBroker, topic: str, clock: Clock, policy: AckPolicy = SAFE) -> None:
        group = f"faststream-{uuid.uuid4()}"
        client.subscriber(topic, group_id=group, auto_offset_reset="earliest", ack_policy=policy)(_handler(clock))

    def consumers(self, topic: str, messages: int) -> Consumers:
        unsafe = partial(self._consume, partial(self.subscribe, policy=AckPolicy.ACK_FIRST), topic, messages)
        return {**super().consumers(topic, messages), "FastStream, unsafe": unsafe}


class OnRabbitmq(FastStream):
    most = 5_000

    def client(self) -> RabbitBroker:
        channel = Channel(prefetch_count=BATCH, on_return_raises=True, publisher_confirms=True)
        return RabbitBroker(self._broker.amqp_url, default_channel=channel, logger=None)

    def publish(self, client: RabbitBroker, topic: str, order: Order) -> Awaitable[object]:
        return client.publish(order, topic, persist=True, mandatory=True)

    async def subscribe(self, client: RabbitBroker, topic: str, clock: Clock) -> None:
        queue = RabbitQueue(topic, queue_type=QueueType.QUORUM, durable=True, declare=False)
        client.subscriber(queue, ack_policy=SAFE)(_handler(clock))


class OnRedis(FastStream):
    most = 2_000

    def client(self) -> RedisBroker:
        return RedisBroker(self._broker.url, logger=None, max_connections=2 * CALLERS)

    def publish(self, client: RedisBroker, topic: str, order: Order) -> Awaitable[object]:
        return client.publish(order, stream=topic)

    async def subscribe(self, client: RedisBroker, topic: str, clock: Clock) -> None:
        async with self._broker.client() as bare:  # a group that FastStream makes would skip what is there
            await bare.xgroup_create(topic, "faststream", id="0")
        stream = StreamSub(topic, group="faststream", consumer="one", last_id=">", max_records=BATCH)
        client.subscriber(stream=stream)(_handler(clock))


class OnNats(FastStream):
    """Its safe setting ends the handler with ``ack_sync``, so that the acknowledgement is stored, as reliamq's is."""

    most = 1_000

    def client(self) -> NatsBroker:
        return NatsBroker(self._broker.servers, logger=None)

    def publish(self, client: NatsBroker, topic: str, order: Order) -> Awaitable[object]:
        return client.publish(order, topic, stream=topic, timeout=30)

    async def subscribe(self, client: NatsBroker, topic: str, clock: Clock) -> None:
        stream, pulling = JStream(topic, declare=False), PullSub(batch_size=BATCH)

        @client.subscriber(topic, stream=stream, durable="faststream", pull_sub=pulling, ack_policy=SAFE)
        async def handle(order: Order, message: NatsMessage) -> None:
            await message.ack_sync()
            clock.handled()


def faststream_on(broker: Broker) -> FastStream:
    kinds = {"Kafka": OnKafka, "RabbitMQ": OnRabbitmq, "Redis": OnRedis, "Valkey": OnRedis, "NATS": OnNats}
    return kinds[broker.title](broker)
