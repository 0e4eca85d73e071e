"""Redis Streams: reliamq beside bare redis-py and FastStream: `python -m benchmarks.redis [MESSAGES] [--valkey]`.

A primary that fsyncs every write, and a replica. Each caller of the bare client sends `XADD` and `WAIT` (or
`WAITAOF`) in one round trip; "bare, gathering" batches the messages of all waiting callers with one `WAIT`. FastStream
does not wait for the replica. The bare consumer sends one `XACK` for each batch.
"""

from __future__ import annotations

import uuid
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager
from typing import ClassVar, Self

from redis.asyncio import Redis as Client
from tests.support.servers.redis import RedisServers, ValkeyServers

from benchmarks.broker import BATCH, BarePublishing, Broker, gathering
from benchmarks.measuring import CALLERS, Send
from benchmarks.throughput import main
from reliamq.spi import Message
from reliamq_redis.wire.records import DATA, fields_of


class Redis(Broker):
    title = "Redis"
    servers: ClassVar[type[RedisServers]] = RedisServers

    @classmethod
    @contextmanager
    def running(cls) -> Iterator[Self]:
        yield cls(cls.servers.shared().url)

    def client(self) -> Client:
        return Client.from_url(self.url, max_connections=2 * CALLERS)

    def bare_publishers(self) -> Mapping[str, BarePublishing]:
        return {"bare": self.bare_publishing, "bare, gathering": self._gathering}

    async def version(self) -> str:
        async with self.client() as client:
            return (await client.info("server"))[f"{self.title.lower()}_version"]

    async def create(self, topic: str) -> None:
        """Do nothing, because the first message creates the stream."""

    async def remove(self, prefix: str) -> None:
        async with self.client() as client:
            async for key in client.scan_iter(f"*{prefix}*", count=10_000):
                await client.unlink(key)

    @asynccontextmanager
    async def _storing(self, topic: str, ready: Sequence[Message]) -> AsyncIterator[Callable[..., Awaitable[None]]]:
        """Give the `with` block a function that stores messages by their numbers, and waits for the replica."""
        commands = [("XADD", topic, "*", *fields_of(message)) for message in ready]

        async def store(numbers: Sequence[int]) -> None:
            pipeline = client.pipeline(transaction=False)
            for number in numbers:
                pipeline.execute_command(*commands[number])
            await pipeline.execute_command(*wait).execute()

        async with self.client() as client:
            has_waitaof = tuple(map(int, (await self.version()).split("."))) >= (7, 2)
            wait = ("WAITAOF", 1, 1, 0) if has_waitaof else ("WAIT", 1, 0)
            yield store

    @asynccontextmanager
    async def bare_publishing(self, topic: str, ready: Sequence[Message]) -> AsyncIterator[Send]:
        async with self._storing(topic, ready) as store:
            yield lambda number: store((number,))

    @asynccontextmanager
    async def _gathering(self, topic: str, ready: Sequence[Message]) -> AsyncIterator[Send]:
        async with self._storing(topic, ready) as store, gathering(store) as send:
            yield send

    async def bare_batches(self, topic: str) -> AsyncGenerator[Sequence[bytes]]:
        async with self.client() as client:
            await client.xgroup_create(topic, group := f"bare-{uuid.uuid4()}", id="0")
            while True:
                ((_, entries),) = await client.xreadgroup(group, "one", {topic: ">"}, count=BATCH, block=1000)
                yield [fields[DATA] for _, fields in entries]
                await client.xack(topic, group, *[name for name, _ in entries])


class Valkey(Redis):
    title = "Valkey"
    servers = ValkeyServers


BROKER = Redis

if __name__ == "__main__":
    main(Redis, valkey=Valkey)
