"""An external application with its own stream, and a consumer group with the same name as that of the tests."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from types import MappingProxyType

from redis import Redis

from tests.support.external_topics import Record
from tests.support.servers.redis import RedisServers


class StreamOwner:
    attribute_prefix = ""
    plain_options = MappingProxyType({"body_field": "data"})

    def __init__(self, client: Redis, topic: str) -> None:
        self.client = client
        self.topic = topic
        self._received = list[Record]()

    async def write(self, records: Sequence[Record]) -> None:
        for record in records:
            self.client.xadd(self.topic, {"data": record.body, **record.headers})

    async def read(self) -> Sequence[Record]:
        for _, entries in self.client.xreadgroup("g", "owner", {self.topic: ">"}, noack=True):
            for _, fields in entries:
                body = fields.pop(b"data")
                self._received.append(
                    Record(body, "", {name.decode(): value.decode() for name, value in fields.items()})
                )
        assert self.client.xlen(self.topic) == len(self._received)
        return self._received

    async def settings(self) -> object:
        (own,) = (group for group in self.client.xinfo_groups(self.topic) if group["name"] == b"g")
        return self.client.pttl(self.topic), own["pending"]


@asynccontextmanager
async def open_owner(servers: RedisServers, topic: str) -> AsyncIterator[StreamOwner]:
    with servers.client(servers.primary) as client:
        client.xgroup_create(topic, "g", mkstream=True)
        yield StreamOwner(client, topic)
        client.delete(topic)
