"""An external application that declares and uses an exchange and a queue with plain aio-pika."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import Any
from urllib.parse import quote

import aio_pika
import anyio
from aio_pika.abc import AbstractExchange, AbstractIncomingMessage, AbstractQueue

from tests.support.external_topics import Record
from tests.support.servers.rabbitmq import RabbitmqCluster
from tests.support.timeouts import TIMEOUT_SECONDS

QUORUM = {"x-queue-type": "quorum"}
SENTINEL = "end of queue"
"""The type of the message that marks the end of the queue."""


class RabbitmqOwner:
    """Implements `tests.support.external_topics.Owner`. `received` has the consumed messages in aio-pika's format."""

    attribute_prefix = "cloudEvents:"
    plain_options: Mapping[str, Any] = {}

    def __init__(self, cluster: RabbitmqCluster, exchange: AbstractExchange, queue: AbstractQueue) -> None:
        self._cluster = cluster
        self.exchange = exchange
        self.queue = queue
        self.topic = exchange.name
        self.received: list[AbstractIncomingMessage] = []

    async def write(self, records: Sequence[Record]) -> None:
        for record in records:
            headers = dict(record.headers)
            content_type = headers.pop("content-type", None)
            message = aio_pika.Message(record.body, headers=headers, content_type=content_type, delivery_mode=2)
            await self.exchange.publish(message, record.key)

    async def read(self) -> Sequence[Record]:
        await self.queue.channel.default_exchange.publish(aio_pika.Message(b"", type=SENTINEL), self.queue.name)
        with anyio.fail_after(TIMEOUT_SECONDS):
            async with self.queue.iterator(no_ack=True) as messages:
                async for message in messages:
                    if message.type == SENTINEL:
                        break
                    self.received.append(message)
        return [Record(incoming.body, incoming.routing_key or "", _headers_of(incoming)) for incoming in self.received]

    async def settings(self) -> object:
        return await anyio.to_thread.run_sync(settings_of, self._cluster, self.topic, self.queue.name)


def _headers_of(message: AbstractIncomingMessage) -> Mapping[str, str]:
    return {name: str(value) for name, value in message.headers.items() if name != "x-delivery-count"}


def settings_of(cluster: RabbitmqCluster, exchange: str, queue: str) -> object:
    """Return the declarations of an exchange and a queue, and the queue's bindings."""
    host = quote(cluster.virtual_host, safe="")
    resources = [
        cluster.call(f"{path}?disable_stats=true")
        for path in (f"exchanges/{host}/{exchange}", f"queues/{host}/{queue}")
    ]
    declared = [[resource[name] for name in ("type", "durable", "auto_delete", "arguments")] for resource in resources]
    return declared, cluster.call(f"queues/{host}/{queue}/bindings")


@asynccontextmanager
async def open_owner(
    servers: RabbitmqCluster, topic: str, kind: str = "topic", arguments: Mapping[str, Any] = QUORUM
) -> AsyncIterator[RabbitmqOwner]:
    """Declare an exchange of type `kind`, and bind a queue with these arguments to it with the key `#`."""
    async with await aio_pika.connect(servers.amqp_url()) as connection:
        channel = await connection.channel()
        exchange = await channel.declare_exchange(topic, kind, durable=True)
        queue = await channel.declare_queue(f"{topic}.theirs", durable=True, arguments=dict(arguments))
        await queue.bind(exchange, "#")
        servers.synchronize()
        yield RabbitmqOwner(servers, exchange, queue)
