"""A worker's lease store in the application's database. Importing this module loads SQLAlchemy."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, aclosing, asynccontextmanager
from functools import partial

from sqlalchemy.exc import TimeoutError as PoolTimeout
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine

from reliamq.database.connecting.server_limit import WAIT_SECONDS
from reliamq.database.elastic_pool import ElasticPool
from reliamq.database.engines import DEFAULT_POOL_SIZE, open_engine
from reliamq.database.pools import IdleTimer
from reliamq.database.safeguards.idle_transactions import end_idle_transactions
from reliamq.database.safeguards.planner import always_use_indexes
from reliamq.idempotency import SqlLeaseStore
from reliamq.runtime.fair_limiter import FairLimiter
from reliamq.settings import Settings
from reliamq.stores.connection_budget import ConnectionBudget

__all__ = ["open_database_leases"]


@asynccontextmanager
async def open_database_leases(url: str, settings: Settings) -> AsyncIterator[SqlLeaseStore]:
    """Open the store without connecting. Its pool grows and shrinks as that of transactional handlers does."""
    async with open_engine(url, stays_busy=True) as engine, AsyncExitStack() as stack:
        end_idle_transactions(engine)
        always_use_indexes(engine)
        if engine.dialect.name == "sqlite":  # it has only one connection
            yield SqlLeaseStore(engine, remember=settings.worker.processed_window, tables=settings.tables)
            return

        pool = ElasticPool(engine.sync_engine)
        limiter = FairLimiter(DEFAULT_POOL_SIZE, subscriptions=1)
        stack.callback(IdleTimer(pool).close)
        await stack.enter_async_context(aclosing(ConnectionBudget(url, limiter, partial(pool.close_idle, keep=1))))
        yield _LimitedLeaseStore(engine, limiter, settings)


class _LimitedLeaseStore(SqlLeaseStore):
    def __init__(self, engine: AsyncEngine, limiter: FairLimiter, settings: Settings) -> None:
        super().__init__(engine, remember=settings.worker.processed_window, tables=settings.tables)
        self._limiter = limiter

    @asynccontextmanager
    async def _begin(self, *, is_holder: bool) -> AsyncIterator[AsyncConnection]:
        # Holders have their own queue, so that a backlog of new messages does not delay a renewal
        try:
            async with asyncio.timeout(WAIT_SECONDS):
                slot = await self._limiter.acquire(is_holder)
        except TimeoutError:
            raise PoolTimeout(f"no connection for leases became free within {WAIT_SECONDS:g} s") from None

        try:
            async with self._engine.begin() as connection:
                yield connection
        finally:
            self._limiter.release(slot)
