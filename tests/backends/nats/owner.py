"""The other program: it makes a stream with the plain client, and reads it through a durable consumer."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import Any

import nats
from nats.js import JetStreamContext

from tests.support.external_topics import Record
from tests.support.servers.nats import NatsCluster

DURABLE = "owner"


class NatsOwner:
    """See :class:`tests.support.external_topics.Owner`.  Its subjects are the name of the topic, a dot and a key."""

    attribute_prefix = "ce-"
    plain_options: Mapping[str, Any] = {}

    def __init__(self, streams: JetStreamContext, topic: str) -> None:
        self.streams, self.topic, self._got = streams, topic, list[Record]()

    async def write(self, records: Sequence[Record]) -> None:
        for one in records:
            await self.streams.publish(f"{self.topic}.{one.key}", one.body, 30, headers=dict(one.headers) or None)

    async def read(self) -> Sequence[Record]:
        subscription = await self.streams.pull_subscribe_bind(DURABLE, self.topic)
        while pending := (await subscription.consumer_info()).num_pending:
            messages = await subscription.fetch(min(pending, 500), timeout=30)
            self._got += [Record(one.data, one.subject.partition(".")[2], one.headers or {}) for one in messages]
            await messages[-1].ack_sync(30)
        await subscription.unsubscribe()
        return self._got

    async def settings(self) -> object:
        stream, consumer = (
            await self.streams.stream_info(self.topic),
            await self.streams.consumer_info(self.topic, DURABLE),
        )
        return stream.config, consumer.config


@asynccontextmanager
async def open_owner(servers: NatsCluster, topic: str) -> AsyncIterator[NatsOwner]:
    async with await nats.connect(servers.addresses) as client:
        streams = client.jetstream(timeout=30)
        await streams.add_stream(name=topic, subjects=[f"{topic}.>"], num_replicas=len(servers.servers))
        await streams.add_consumer(topic, durable_name=DURABLE, ack_policy="all")
        yield NatsOwner(streams, topic)
        await streams.delete_stream(topic)
