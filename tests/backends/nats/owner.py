"""An external application that creates a stream with nats-py, and reads it through a durable consumer."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import Any

import nats
from nats.js import JetStreamContext

from tests.backends.nats.streams import add_stream
from tests.support.external_topics import Record
from tests.support.servers.nats import NatsCluster

DURABLE = "owner"


class NatsOwner:
    """Implements `tests.support.external_topics.Owner`. Its subjects have the form `TOPIC.KEY`."""

    attribute_prefix = "ce-"
    plain_options: Mapping[str, Any] = {}

    def __init__(self, streams: JetStreamContext, topic: str) -> None:
        self.streams = streams
        self.topic = topic
        self._received = list[Record]()

    async def write(self, records: Sequence[Record]) -> None:
        for record in records:
            await self.streams.publish(
                f"{self.topic}.{record.key}", record.body, 30, headers=dict(record.headers) or None
            )

    async def read(self) -> Sequence[Record]:
        subscription = await self.streams.pull_subscribe_bind(DURABLE, self.topic)
        while pending := (await subscription.consumer_info()).num_pending:
            messages = await subscription.fetch(min(pending, 500), timeout=30)
            self._received += [
                Record(message.data, message.subject.partition(".")[2], message.headers or {}) for message in messages
            ]
            await messages[-1].ack_sync(30)
        await subscription.unsubscribe()
        return self._received

    async def settings(self) -> object:
        stream = await self.streams.stream_info(self.topic)
        consumer = await self.streams.consumer_info(self.topic, DURABLE)
        return stream.config, consumer.config


@asynccontextmanager
async def open_owner(servers: NatsCluster, topic: str) -> AsyncIterator[NatsOwner]:
    async with await nats.connect(servers.addresses) as client:
        streams = client.jetstream(timeout=30)
        await add_stream(streams, name=topic, subjects=[f"{topic}.>"], num_replicas=len(servers.servers))
        await streams.add_consumer(topic, durable_name=DURABLE, ack_policy="all")
        yield NatsOwner(streams, topic)
        await streams.delete_stream(topic)
