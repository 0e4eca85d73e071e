"""NATS JetStream: reliamq beside bare nats-py and FastStream: `python -m benchmarks.nats [MESSAGES]`.

Three servers that fsync every message, and streams with three replicas. The bare consumer pulls a batch, acknowledges
its last message for all, and waits until that acknowledgement is stored.
"""

from __future__ import annotations

import uuid
from collections.abc import AsyncGenerator, AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from typing import Self

import nats
from nats.js import JetStreamContext
from nats.js.api import AckPolicy, ConsumerConfig
from tests.support.servers.nats import NatsCluster

from benchmarks.broker import BATCH, Broker
from benchmarks.measuring import Send
from benchmarks.throughput import main
from reliamq.logkit import Record
from reliamq.spi import Message, cloudevent_attributes
from reliamq_nats.records import encode_headers


class Nats(Broker):
    title = "NATS"
    messages = 10_000

    @classmethod
    @contextmanager
    def running(cls) -> Iterator[Self]:
        yield cls(NatsCluster.shared().url)

    @property
    def servers(self) -> list[str]:
        return [f"nats://{address}" for address in self.url.removeprefix("nats://").split(",")]

    @asynccontextmanager
    async def _jetstream(self) -> AsyncIterator[JetStreamContext]:
        async with await nats.connect(self.servers) as client:
            yield client.jetstream(timeout=30)

    async def version(self) -> str:
        async with await nats.connect(self.servers) as client:
            version = client.connected_server_version
            return f"{version.major}.{version.minor}.{version.patch}"

    async def create(self, topic: str) -> None:
        async with self._jetstream() as streams:
            await streams.add_stream(name=topic, subjects=[topic], num_replicas=3)

    async def remove(self, prefix: str) -> None:
        async with self._jetstream() as streams:
            for stream in await streams.streams_info():
                if prefix in stream.config.name:
                    await streams.delete_stream(stream.config.name)

    @asynccontextmanager
    async def bare_publishing(self, topic: str, ready: Sequence[Message]) -> AsyncIterator[Send]:
        headers = [
            encode_headers(Record(0, message.key, cloudevent_attributes(message), message.body)) for message in ready
        ]
        async with self._jetstream() as streams:
            yield lambda number: streams.publish(topic, ready[number].body, headers=headers[number])

    async def bare_batches(self, topic: str) -> AsyncGenerator[Sequence[bytes]]:
        async with self._jetstream() as streams:
            config = ConsumerConfig(ack_policy=AckPolicy.ALL)
            consumer = await streams.pull_subscribe(topic, f"bare-{uuid.uuid4()}", topic, config)
            while True:
                batch = await consumer.fetch(BATCH, timeout=30)
                yield [message.data for message in batch]
                await batch[-1].ack_sync(timeout=30)


BROKER = Nats

if __name__ == "__main__":
    main(Nats)
