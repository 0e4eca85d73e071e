"""The client that maintenance jobs share. It pipelines all their commands on one connection to each primary."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from functools import partial
from typing import cast

from redis.exceptions import ResponseError

from reliamq.runtime.client_cache import borrow, in_maintenance_job
from reliamq_redis.settings import Deployment, RedisSettings
from reliamq_redis.wire.pool import WritePool
from reliamq_redis.wire.records import pairs_of
from reliamq_redis.wire.servers import Servers, open_servers

__all__ = ["borrow_pool", "borrow_servers"]


class _ResolvedServers(Servers):
    resolved: frozenset[object] = frozenset()
    """What the host name of a standalone server stood for when this client connected."""


@asynccontextmanager
async def _open_resolved(settings: RedisSettings) -> AsyncIterator[_ResolvedServers]:
    resolved = await _resolve(settings)
    async with open_servers(settings, create=_ResolvedServers) as opened:
        servers = cast("_ResolvedServers", opened)
        servers.resolved = resolved
        yield servers


def borrow_servers(settings: RedisSettings) -> AbstractAsyncContextManager[Servers]:
    """Provide the shared client in a maintenance job, and a new one elsewhere. Raises the errors of `open_servers`."""
    if not in_maintenance_job():
        return open_servers(settings)
    return borrow(_open_resolved, settings, partial(_reaches_primaries, settings))


@asynccontextmanager
async def borrow_pool(settings: RedisSettings) -> AsyncIterator[WritePool]:
    """Like `borrow_servers`, for a caller that may also write."""
    async with borrow_servers(settings) as servers:
        yield WritePool(servers, settings)


async def _reaches_primaries(settings: RedisSettings, servers: _ResolvedServers) -> bool:
    """Return False after a failover, because a former primary still answers reads."""
    if settings.deployment is Deployment.SENTINEL:
        servers.invalidate()  # an isolated primary does not know that it has been replaced
    elif (resolved := await _resolve(settings)) and resolved.isdisjoint(servers.resolved):
        return False

    for address in await servers.primaries():
        with suppress(ResponseError):  # some proxies do not support the command
            if pairs_of(await servers.submit(address, "HELLO")).get("role") == b"replica":
                return False
    return True


async def _resolve(settings: RedisSettings) -> frozenset[object]:
    """Return the socket addresses of a standalone server, or none if they are unknown."""
    if settings.deployment is not Deployment.STANDALONE:
        return frozenset()

    try:
        entries = await asyncio.get_running_loop().getaddrinfo(*settings.addresses[0], type=socket.SOCK_STREAM)
    except OSError:  # an open connection still works, and a new one reports the error
        return frozenset()
    return frozenset(address for *_, address in entries)
