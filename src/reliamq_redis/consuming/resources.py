"""The connections and names that the subscriptions of one backend share."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial

from reliamq.runtime.sharing import Shared
from reliamq_redis.consuming.assignment import ConsumerNames
from reliamq_redis.consuming.watcher import StreamWatcher
from reliamq_redis.settings import RedisSettings
from reliamq_redis.wire.pool import open_write_pool
from reliamq_redis.wire.servers import Servers, open_servers

__all__ = ["ConsumerClient", "SharedResources"]

PERMISSION_PROBES = (
    "EVAL return 0",
    "EVALSHA 0 0",
    "TIME",
    "EXISTS _",
    "DEL _",
    "HGET _ a",
    "HMGET _ a",
    "HSET _ a b c",
    "HDEL _ a",
    "HINCRBY _ a b",
    "ZADD _ a b",
    "ZRANGE _ 0 0",
    "ZRANGEBYSCORE _ 0 0",
    "ZREM _ a",
    "ZREMRANGEBYSCORE _ 0 0",
    "XREAD STREAMS _ 0",
    "XREADGROUP GROUP a b STREAMS _ >",
    "XACK _ a 0",
    "XADD _ NOMKSTREAM * a b",
    "XPENDING _ a",
    "XREVRANGE _ + -",
    "XTRIM _ MAXLEN 0",
)


@dataclass(frozen=True, slots=True)
class ConsumerClient:
    """What a consumer uses while it is in its group."""

    servers: Servers
    watcher: StreamWatcher


class SharedResources:
    """The resources of a backend's subscriptions. Creating this does not connect.

    Attributes:
        client: For the consumers that are in their groups. Opening it raises the errors of `open_servers`.
        write_pool: Opening it checks the permissions for consuming, and raises the errors of `open_write_pool`.
    """

    def __init__(self, settings: RedisSettings) -> None:
        self.names = ConsumerNames()
        self.client = Shared(partial(_open_client, settings), replace_after_error=True)
        self.write_pool = Shared(partial(open_write_pool, settings, PERMISSION_PROBES), replace_after_error=True)


@asynccontextmanager
async def _open_client(settings: RedisSettings) -> AsyncIterator[ConsumerClient]:
    async with open_servers(settings) as servers:
        watcher = StreamWatcher(servers)
        try:
            yield ConsumerClient(servers, watcher)
        finally:
            await watcher.close()
