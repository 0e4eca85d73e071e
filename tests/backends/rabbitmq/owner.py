"""The other program on RabbitMQ: with plain aio-pika it makes an exchange and a queue, and uses both."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import Any

import aio_pika
import anyio
from aio_pika.abc import AbstractExchange, AbstractIncomingMessage, AbstractQueue

from tests.backends.rabbitmq.conftest import amqp_url
from tests.support.external_topics import Record
from tests.support.servers.rabbitmq import RabbitmqCluster

QUORUM = {"x-queue-type": "quorum"}
LAST = "the last so far"
"""The type of a message by which the owner finds out that it has read its whole queue."""


class RabbitmqOwner:
    """See :class:`tests.support.external_topics.Owner`.  got: what its consumer has received, as the client has it."""

    attribute_prefix = "cloudEvents:"
    plain_options: Mapping[str, Any] = {}

    def __init__(self, cluster: RabbitmqCluster, exchange: AbstractExchange, queue: AbstractQueue) -> None:
        self._cluster, self.exchange, self.queue, self.topic = cluster, exchange, queue, exchange.name
        self.got: list[AbstractIncomingMessage] = []

    async def write(self, records: Sequence[Record]) -> None:
        for one in records:
            headers = dict(one.headers)
            content_type = headers.pop("content-type", None)
            message = aio_pika.Message(one.body, headers=headers, content_type=content_type, delivery_mode=2)
            await self.exchange.publish(message, one.key)

    async def read(self) -> Sequence[Record]:
        await self.queue.channel.default_exchange.publish(aio_pika.Message(b"", type=LAST), self.queue.name)
        with anyio.fail_after(60):
            async with self.queue.iterator(no_ack=True) as messages:
                async for one in messages:
                    if one.type == LAST:
                        break
                    self.got.append(one)
        return [Record(one.body, one.routing_key or "", _headers_of(one)) for one in self.got]

    async def settings(self) -> object:
        return await anyio.to_thread.run_sync(settings_of, self._cluster, self.topic, self.queue.name)


def _headers_of(message: AbstractIncomingMessage) -> Mapping[str, str]:
    return {name: str(value) for name, value in message.headers.items() if name != "x-delivery-count"}


def settings_of(cluster: RabbitmqCluster, exchange: str, queue: str) -> object:
    """How an exchange and a queue are declared, and how the queue is bound."""
    told = [cluster.call(f"{path}?disable_stats=true") for path in (f"exchanges/%2F/{exchange}", f"queues/%2F/{queue}")]
    declared = [[one[name] for name in ("type", "durable", "auto_delete", "arguments")] for one in told]
    return declared, cluster.call(f"queues/%2F/{queue}/bindings")


@asynccontextmanager
async def open_owner(
    servers: RabbitmqCluster, topic: str, kind: str = "topic", arguments: Mapping[str, Any] = QUORUM
) -> AsyncIterator[RabbitmqOwner]:
    """kind: the type of its exchange.  arguments: of its queue, which is bound with ``#``."""
    async with await aio_pika.connect(amqp_url(servers)) as connection:
        channel = await connection.channel()
        exchange = await channel.declare_exchange(topic, kind, durable=True)
        queue = await channel.declare_queue(f"{topic}.theirs", durable=True, arguments=dict(arguments))
        await queue.bind(exchange, "#")
        yield RabbitmqOwner(servers, exchange, queue)
