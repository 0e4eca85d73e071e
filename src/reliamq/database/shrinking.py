"""Closes the connections that a pool has needed only for a burst."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from contextvars import Context
from typing import Protocol

from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.database.elastic_pool import ElasticPool
from reliamq.database.engines import open_engine
from reliamq.runtime.tasks import keep_until_it_ends

__all__ = ["open_shrinking_engine", "shrinking"]

IDLE_SECONDS = 10.0
"""A connection that has been unused for this long is closed within half that time again."""


class Shrinkable(Protocol):
    async def close_idle(self, seconds: float, *, keep: int = 0) -> None:
        """See `ElasticPool.close_idle`."""


@contextmanager
def shrinking(pool: Shrinkable) -> Iterator[None]:
    """Close idle connections during the block. The last one stays, so that the next transaction is not slower."""
    # A timer, because a test client may end the block in another event loop, which could not await a task
    loop = asyncio.get_running_loop()
    timer: asyncio.TimerHandle

    def shrink() -> None:
        nonlocal timer
        timer = loop.call_later(IDLE_SECONDS / 2, shrink)
        keep_until_it_ends(loop.create_task(pool.close_idle(IDLE_SECONDS, keep=1)))

    timer = loop.call_later(IDLE_SECONDS / 2, shrink, context=Context())  # the caller may be a web request
    try:
        yield
    finally:
        timer.cancel()


@asynccontextmanager
async def open_shrinking_engine(url: str) -> AsyncIterator[AsyncEngine]:
    """Like `open_engine`, but the pool keeps all its connections under load, and one when it is idle."""
    async with open_engine(url, stays_busy=True) as engine:
        if engine.dialect.name == "sqlite":  # it has only one
            yield engine
        else:
            with shrinking(ElasticPool(engine.sync_engine)):
                yield engine
