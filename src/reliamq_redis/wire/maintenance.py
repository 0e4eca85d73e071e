"""The client that maintenance jobs share. It pipelines all their commands on one connection to each primary."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from functools import partial
from typing import Any

from redis.exceptions import ResponseError

from reliamq.runtime.client_cache import active_cache, borrow
from reliamq_redis.settings import Deployment, RedisSettings
from reliamq_redis.wire.pool import WritePool
from reliamq_redis.wire.records import pairs_of
from reliamq_redis.wire.servers import Servers, open_servers

__all__ = ["borrow_pool", "borrow_servers"]


class _PipelinedServers(Servers):
    async def call(self, key: str, *command: Any) -> Any:
        return await self.submit(await self.locate(key), *command, parse=True)


_open_pipelined = partial(open_servers, create=_PipelinedServers)


def borrow_servers(settings: RedisSettings) -> AbstractAsyncContextManager[Servers]:
    """Provide the shared client in a maintenance job, and a new one elsewhere. Raises the errors of `open_servers`."""
    if active_cache() is None:
        return open_servers(settings)
    return borrow(_open_pipelined, settings, partial(_reaches_primaries, settings))


@asynccontextmanager
async def borrow_pool(settings: RedisSettings) -> AsyncIterator[WritePool]:
    """Like `borrow_servers`, for a caller that may also write. Its first write opens a connection of its own."""
    async with borrow_servers(settings) as servers:
        pool = WritePool(servers, settings)
        try:
            yield pool
        finally:
            await pool.close()


async def _reaches_primaries(settings: RedisSettings, servers: Servers) -> bool:
    """Return False after a failover, because a former primary still answers reads."""
    if settings.deployment is Deployment.SENTINEL:
        servers.invalidate()  # an isolated primary does not know that it has been replaced

    for address in await servers.primaries():
        with suppress(ResponseError):  # some proxies do not support the command
            if pairs_of(await servers.submit(address, "HELLO")).get("role") == b"replica":
                return False
    return True
