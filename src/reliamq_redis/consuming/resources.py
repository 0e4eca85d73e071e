"""The connections and timers that the subscriptions of one backend share."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any, Generic, TypeVar

from reliamq.runtime.tasks import end_tasks, run_shielded
from reliamq_redis.consuming.ticker import Ticker
from reliamq_redis.consuming.watcher import StreamWatcher
from reliamq_redis.settings import RedisSettings
from reliamq_redis.wire.pool import open_write_pool
from reliamq_redis.wire.servers import Servers, open_servers

__all__ = ["ConsumerClient", "SharedResources"]

Resource = TypeVar("Resource")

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
    ticker: Ticker


class SharedResources:
    """The resources of a backend's subscriptions. Creating this does not connect.

    Attributes:
        client: For the consumers that are in their groups. Opening it raises the errors of `open_servers`.
        write_pool: Opening it checks the permissions for consuming, and raises the errors of `open_write_pool`.
    """

    def __init__(self, settings: RedisSettings) -> None:
        self.client = Shared(partial(_open_client, settings))
        self.write_pool = Shared(partial(open_write_pool, settings, PERMISSION_PROBES))


@asynccontextmanager
async def _open_client(settings: RedisSettings) -> AsyncIterator[ConsumerClient]:
    async with open_servers(settings) as servers:
        watcher = StreamWatcher(servers)
        try:
            yield ConsumerClient(servers, watcher, Ticker())
        finally:
            await watcher.close()


class Shared(Generic[Resource]):
    """A resource that its first user opens and its last user closes. Each event loop has its own instance."""

    def __init__(self, open_resource: Callable[[], AbstractAsyncContextManager[Resource]]) -> None:
        self._open_resource = open_resource
        self._current: dict[asyncio.AbstractEventLoop, _Instance[Resource]] = {}

    @asynccontextmanager
    async def use(self) -> AsyncIterator[Resource]:
        """Provide the resource. If opening it fails, all users that wait for it get the error.

        After a user fails, later users get a new instance, which resolves host names and reads certificates again.
        """
        loop = asyncio.get_running_loop()
        if loop not in self._current:
            self._current[loop] = _Instance(self._open_resource)

        instance = self._current[loop]
        instance.users += 1
        try:
            yield await instance.wait_until_open()
        except Exception:
            self._retire(loop, instance)
            raise
        finally:
            instance.users -= 1
            if not instance.users:
                self._retire(loop, instance)
                await run_shielded(instance.close())

    def _retire(self, loop: asyncio.AbstractEventLoop, instance: _Instance[Resource]) -> None:
        if self._current.get(loop) is instance:
            del self._current[loop]


class _Instance(Generic[Resource]):
    """Holds a resource open in a task of its own, so that cancelling one user does not affect the others."""

    def __init__(self, open_resource: Callable[[], AbstractAsyncContextManager[Resource]]) -> None:
        self.users = 0
        self._opened: asyncio.Future[Resource] = asyncio.get_running_loop().create_future()
        self._closing = asyncio.Event()
        self._task = asyncio.create_task(self._hold(open_resource), name="shared Redis connections")

    async def _hold(self, open_resource: Callable[[], AbstractAsyncContextManager[Resource]]) -> None:
        async with open_resource() as resource:
            self._opened.set_result(resource)
            await self._closing.wait()

    async def wait_until_open(self) -> Resource:
        outcomes: list[asyncio.Future[Any]] = [self._opened, self._task]
        await asyncio.wait(outcomes, return_when=asyncio.FIRST_COMPLETED)
        if self._task.done():
            self._task.result()
        return self._opened.result()

    async def close(self) -> None:
        self._closing.set()
        if self._opened.done():
            await self._task
            return

        await end_tasks([self._task])
        if not self._task.cancelled():
            self._task.exception()  # it was raised in the users, unless all of them were cancelled first
