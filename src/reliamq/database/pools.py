"""Owns the database connections of background work: the engine that it shares, and the timer that closes idle ones."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from contextvars import Context
from dataclasses import dataclass
from typing import Protocol

from sqlalchemy import event
from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.database.elastic_pool import ELASTIC_POOL, ElasticPool
from reliamq.database.engines import open_background_engine, open_engine
from reliamq.database.replies import on_reply
from reliamq.database.sqlalchemy_internals import run_in_greenlet
from reliamq.database.sqlite.configuration import is_in_memory
from reliamq.runtime.inactivity import note_reply
from reliamq.runtime.sharing import Shared
from reliamq.runtime.tasks import keep_until_it_ends

__all__ = ["IdleTimer", "SharedEngine", "open_shrinking_engine", "shared_engines"]

IDLE_SECONDS = 10.0
"""A connection that has been unused for this long is closed within half that time again."""
SHARED_IDLE_SECONDS = 150.0
"""For the last connection of a shared engine. Every worker and relay runs a job more often, and so keeps it."""


class Shrinkable(Protocol):
    async def close_idle(self, seconds: float, *, keep: int = 0) -> None:
        """See `ElasticPool.close_idle`."""


class IdleTimer:
    """Closes the idle connections of a pool, until `close`.

    It is a timer and not a task, because a test client may close it in another event loop, which could not await one.

    Attributes:
        keep_last_seconds: How long the last connection may be idle, so that the next transaction is not slower. It
            gets at least as long as the others.
    """

    def __init__(self, pool: Shrinkable, keep_last_seconds: float = math.inf) -> None:
        self.keep_last_seconds = keep_last_seconds
        self._pool = pool
        self._loop = asyncio.get_running_loop()
        self._schedule()

    def close(self) -> None:
        """Stop the timer."""
        self._timer.cancel()

    def _schedule(self) -> None:
        # The context is empty, because the first caller may be a web request
        self._timer = self._loop.call_later(IDLE_SECONDS / 2, self._expire, context=Context())

    def _expire(self) -> None:
        self._schedule()
        keep_until_it_ends(self._loop.create_task(self._close_idle()))

    async def _close_idle(self) -> None:
        await self._pool.close_idle(IDLE_SECONDS, keep=1)
        await self._pool.close_idle(max(IDLE_SECONDS, self.keep_last_seconds))


@asynccontextmanager
async def open_shrinking_engine(url: str) -> AsyncIterator[AsyncEngine]:
    """Like `open_engine`, but the pool keeps all its connections under load, and one when it is idle."""
    async with open_engine(url, stays_busy=True) as engine:
        if engine.dialect.name == "sqlite":  # it has only one
            yield engine
            return

        pool = ElasticPool(engine.sync_engine)
        pool.may_defer_returns = True
        engine.update_execution_options(**{ELASTIC_POOL: pool})
        try:
            with closing(IdleTimer(pool)):
                yield engine
        finally:
            pool.may_defer_returns = False
            await run_in_greenlet(pool.complete_return)


@dataclass(slots=True)
class SharedEngine:
    """An engine that has one connection until a slow query holds it. An in-memory database has no pool or timer.

    Attributes:
        replied_at: When the server last replied to SQLAlchemy on any of the connections, on the monotonic clock.
    """

    engine: AsyncEngine
    pool: ElasticPool | None = None
    timer: IdleTimer | None = None
    replied_at: float = -math.inf

    def record_reply(self) -> None:
        self.replied_at = time.monotonic()
        note_reply()

    def serve_tenants(self, count: int) -> None:
        """Allow a connection for each tenant, and keep no idle one, because there may be hundreds of databases."""
        if self.pool is not None and self.timer is not None:
            self.pool.soft_limit = max(1, count)
            self.timer.keep_last_seconds = 0


@asynccontextmanager
async def _open_shared_engine(url: str) -> AsyncIterator[SharedEngine]:
    async with open_background_engine(url) as engine:
        if is_in_memory(engine.url):
            yield SharedEngine(engine)
            return

        pool = ElasticPool(engine.sync_engine)
        pool.soft_limit = 1
        with closing(IdleTimer(pool, SHARED_IDLE_SECONDS)) as timer:
            shared = SharedEngine(engine, pool, timer)
            on_reply(engine, shared.record_reply)
            # Otherwise the wait for a connection could leave a statement too little time, and its timeout closes it
            event.listen(engine.sync_engine, "checkout", lambda *_: note_reply())
            yield shared


shared_engines = Shared(_open_shared_engine)
"""The engine for background work, by database URL. Opening one raises the errors of `open_engine`."""
