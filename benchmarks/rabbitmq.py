"""Compares reliamq with plain aio-pika and FastStream: `python -m benchmarks.rabbitmq [MESSAGES]`.

The queues are quorum queues on three nodes. Messages are persistent, mandatory and confirmed. The plain consumer
acknowledges each batch with one frame. Every library uses one queue, because more queues raise the cost of a message;
reliamq also runs with its default of four. Every library connects to the first node, which leads all queues, because a
message for a queue on another node costs 50 % more.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager
from typing import Self

import aio_pika
from aio_pika.abc import AbstractChannel, AbstractIncomingMessage
from tests.support.servers.rabbitmq import RabbitmqCluster

from benchmarks.broker import BATCH, Broker
from benchmarks.figures import OURS
from benchmarks.measuring import Send
from benchmarks.throughput import main
from reliamq.spi import Message, cloudevent_attributes

POLICY = "leaders-of-the-benchmark"
LEADERS = '{"queue-leader-locator": "client-local"}'
QUORUM = {"x-queue-type": "quorum", "x-quorum-initial-group-size": 3}


class Rabbitmq(Broker):
    """`amqp_url` is the first node's URL for the other libraries."""

    title = "RabbitMQ"
    messages = 5_000
    keeps_messages = False

    def __init__(self, cluster: RabbitmqCluster) -> None:
        self._cluster = cluster
        self._first_node = f"{cluster.url.partition(',')[0]}?management_url={cluster.management_url}"
        self.amqp_url = cluster.amqp_url()
        super().__init__(f"{self._first_node}&partitions=1")

    @classmethod
    @contextmanager
    def running(cls) -> Iterator[Self]:
        cluster = RabbitmqCluster.shared()
        cluster.control(cluster.nodes[0], "set_policy", POLICY, "bench-", LEADERS, "--apply-to", "queues")
        try:
            yield cls(cluster)
        finally:
            cluster.control(cluster.nodes[0], "clear_policy", POLICY)

    @property
    def default_url(self) -> str:
        return self._first_node

    @property
    def client_url(self) -> str:
        return self.amqp_url

    def our_urls(self) -> Mapping[str, str]:
        return {OURS: self.url, f"{OURS}, 4 queues": self.default_url}

    @asynccontextmanager
    async def _channel(self) -> AsyncIterator[AbstractChannel]:
        async with await aio_pika.connect(self.amqp_url) as connection:
            yield await connection.channel(publisher_confirms=True, on_return_raises=True)

    async def version(self) -> str:
        return self._cluster.call("overview")["rabbitmq_version"]

    async def create(self, topic: str) -> None:
        async with self._channel() as channel:
            await channel.declare_queue(topic, durable=True, arguments=dict(QUORUM))

    async def remove(self, prefix: str) -> None:
        async with self._channel() as channel:
            for kind, delete in (("queues", channel.queue_delete), ("exchanges", channel.exchange_delete)):
                for found in self._cluster.call(f"{kind}?columns=name"):
                    if prefix in found["name"]:
                        await delete(found["name"])

    @asynccontextmanager
    async def bare_publishing(self, topic: str, ready: Sequence[Message]) -> AsyncIterator[Send]:
        messages = [_amqp_message(message, number) for number, message in enumerate(ready)]
        async with self._channel() as channel:
            yield lambda number: channel.default_exchange.publish(messages[number], topic, mandatory=True)

    async def bare_batches(self, topic: str) -> AsyncGenerator[Sequence[bytes]]:
        arrived: asyncio.Queue[AbstractIncomingMessage] = asyncio.Queue()
        async with self._channel() as channel:
            await channel.set_qos(2 * BATCH)  # so that the next batch is on its way while one is handled
            await (await channel.get_queue(topic)).consume(arrived.put)
            while True:
                batch = [await arrived.get(), *(arrived.get_nowait() for _ in range(min(BATCH, arrived.qsize())))]
                yield [message.body for message in batch]
                await batch[-1].ack(multiple=True)


def _amqp_message(message: Message, number: int) -> aio_pika.Message:
    attributes = cloudevent_attributes(message)
    return aio_pika.Message(
        message.body,
        content_type=attributes.pop("datacontenttype"),
        headers={f"cloudEvents:{name}": text for name, text in attributes.items()},
        delivery_mode=aio_pika.DeliveryMode.PERSISTENT,
        message_id=str(number),
    )


BROKER = Rabbitmq

if __name__ == "__main__":
    main(Rabbitmq)
