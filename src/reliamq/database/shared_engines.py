"""One engine for each event loop and database, which background work shares."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass

from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.database.elastic_pool import ElasticPool
from reliamq.database.engines import open_background_engine
from reliamq.database.shrinking import shrinking
from reliamq.database.sqlite import is_in_memory

__all__ = ["SharedEngine", "close_idle_connections", "share_engine"]


@dataclass(slots=True)
class SharedEngine:
    """An engine that has one connection until a slow query holds it. An in-memory database has no `pool`."""

    engine: AsyncEngine
    pool: ElasticPool | None
    stack: AsyncExitStack
    users: int = 0

    def set_soft_limit(self, connections: int) -> None:
        """See `ElasticPool.soft_limit`."""
        if self.pool is not None:
            self.pool.soft_limit = connections


_engines: dict[tuple[asyncio.AbstractEventLoop, str], SharedEngine] = {}


@asynccontextmanager
async def share_engine(url: str) -> AsyncIterator[SharedEngine]:
    """Yield this event loop's engine for a database, without suspending. The last user to leave closes it."""
    key = (asyncio.get_running_loop(), url)
    if key not in _engines:
        stack = AsyncExitStack()
        engine = await stack.enter_async_context(open_background_engine(url))
        pool = None if is_in_memory(engine.url) else ElasticPool(engine.sync_engine)
        if pool is not None and engine.dialect.name != "sqlite":
            stack.enter_context(shrinking(pool))
        _engines[key] = SharedEngine(engine, pool, stack)
        _engines[key].set_soft_limit(1)

    shared = _engines[key]
    shared.users += 1
    try:
        yield shared
    finally:
        shared.users -= 1
        if not shared.users:
            del _engines[key]
            await shared.stack.aclose()


async def close_idle_connections(url: str, seconds: float) -> None:
    """Close the connections of a database's shared engine that have been unused for this long."""
    shared = _engines.get((asyncio.get_running_loop(), url))
    if shared is not None and shared.pool is not None:
        await shared.pool.close_idle(seconds)
