"""The engines and tables of one database. Importing this module loads SQLAlchemy."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, closing
from weakref import WeakKeyDictionary

from sqlalchemy import Engine, QueuePool, Table
from sqlalchemy.exc import TimeoutError as PoolTimeout
from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq import idempotency, outbox
from reliamq.database import open_engine, open_sync_engine
from reliamq.database.access import connect_for_reading
from reliamq.database.elastic_pool import ElasticPool
from reliamq.database.native import NativePool, NativeSource
from reliamq.database.pools import IdleTimer
from reliamq.database.session_state.hooks import SetupFailed
from reliamq.database.sessions.engines import isolate_sessions
from reliamq.database.sqlite.configuration import is_in_memory
from reliamq.idempotency.tables import metadata_for
from reliamq.outbox.table import is_created
from reliamq.runtime.errors import summarize_error
from reliamq.settings import Settings
from reliamq.spi import ConfigurationError, NotPermitted
from reliamq.stores.lock_table.environment import DatabaseMark
from reliamq.stores.optional_tables import create_feature_tables, create_optional_tables, is_optional
from reliamq.stores.setup import SESSION_CONNECTION, TransactionSetup

__all__ = ["Database", "create_tables_in"]

logger = logging.getLogger("reliamq.database")

CHECK_SECONDS = 10.0


class Database:
    """The pools for the user's transactions in one database, created on first use. They shrink until `close`.

    Args:
        url: The database URL, or None if neither the tenant nor the settings name a database.
        pool_size: See `reliamq.database.open_engine`.
        setup: The hooks for new connections, and the application's engines, which replace the pools for sessions.

    Attributes:
        waits_for_server: Whether new pools wait for a full server to accept their first connection. A web request
            should, but a handler's message can wait on the broker.
    """

    def __init__(self, url: str | None, *, pool_size: int, setup: TransactionSetup) -> None:
        self.url = url
        self.waits_for_server = False

        self._pool_size = pool_size
        self._setup = setup
        self._hooks = setup.hooks
        self._stack = AsyncExitStack()
        self._engine: AsyncEngine | None = None
        self._sync_engine: Engine | None = None
        self._native_pools: dict[str, NativePool] = {}
        self._elastic_pools: list[ElasticPool] = []
        self._is_closed = False
        self._idle_timer = self._stack.enter_context(closing(IdleTimer(self)))
        # A test client may run each request in a new event loop
        self._reservations: WeakKeyDictionary[asyncio.AbstractEventLoop, asyncio.Semaphore] = WeakKeyDictionary()

    async def session_engine(self) -> AsyncEngine:
        """Return the engine for async sessions. Raises the errors of `reliamq.database.open_engine`."""
        engine = self._setup.engine_for(self.url, is_async=True)
        return await self._own_engine() if engine is None else AsyncEngine(engine)

    async def _own_engine(self) -> AsyncEngine:
        if self._engine is None:
            opening = open_engine(self._require_url(), stays_busy=True, pool_size=self._pool_size)
            self._engine = await self._stack.enter_async_context(opening)
            self._configure(self._engine.sync_engine)
            if self._is_closed:  # work for a removed tenant can still use the engine, but it pools no connections
                await self._stack.aclose()

        return self._engine

    async def native_source(self, connection_class: str) -> NativeSource:
        """Return the pool for native connections of the named class. Raises ConfigurationError without PostgreSQL."""
        if connection_class not in self._native_pools:
            hooks = self._hooks.get(connection_class, ())
            opening = NativePool.open(
                self._require_url(),
                connection_class,
                self._pool_size,
                hooks=hooks,
                waits_for_server=self.waits_for_server,
            )
            self._native_pools[connection_class] = await self._stack.enter_async_context(opening)
            if self._is_closed:
                await self._stack.aclose()

        return NativeSource(self._native_pools[connection_class])

    def sync_engine(self) -> Engine:
        """Return the engine for threads. Raises the errors of `session_engine`."""
        if (engine := self._setup.engine_for(self.url, is_async=False)) is not None:
            return engine

        if self._sync_engine is None:
            opening = open_sync_engine(self._require_url(), stays_busy=True, pool_size=self._pool_size)
            with ExitStack() as stack:
                self._sync_engine = stack.enter_context(opening)
                self._configure(self._sync_engine)
                if not self._is_closed:
                    self._stack.enter_context(stack.pop_all())

        return self._sync_engine

    @asynccontextmanager
    async def reserve_sync_connection(self) -> AsyncIterator[None]:
        """Wait in the event loop for a free connection of `sync_engine`, and reserve it for the block.

        If threads waited for the pool instead, they could use up the threads that the holders of its connections need.

        Raises:
            sqlalchemy.exc.TimeoutError: No connection became free within the timeout of the pool.
        """
        engine = self.sync_engine()
        size = engine.pool.size() if isinstance(engine.pool, QueuePool) else 0  # the application's may be larger
        connections = 1 if engine.dialect.name == "sqlite" else max(self._pool_size, size)
        free = self._reservations.setdefault(asyncio.get_running_loop(), asyncio.Semaphore(connections))
        seconds = engine.pool.timeout() if isinstance(engine.pool, QueuePool) else None

        try:
            async with asyncio.timeout(seconds):
                await free.acquire()
        except TimeoutError:
            raise PoolTimeout(
                f"no connection to the database became free within {seconds:g} s, because other requests use all "
                f"{connections}; shorten their transactions, or raise database_pool_size (SQLite always has one)"
            ) from None

        try:
            yield
        finally:
            free.release()

    async def check_hooks(self) -> None:
        """Raise ConfigurationError if an `on_connect` hook fails for sessions, or for an open native pool."""
        try:
            async with asyncio.timeout(CHECK_SECONDS):
                for name in self._hooks.keys() & self._native_pools.keys():
                    await self._native_pools[name].check_connection()
                if SESSION_CONNECTION in self._hooks:
                    async with (await self.session_engine()).connect():
                        pass
        except SetupFailed as error:
            raise ConfigurationError(str(error)) from error
        except Exception as error:  # an outage must not prevent the start, and each transaction reports it
            logger.warning("cannot check the on_connect hooks: %s", summarize_error(error))

    async def close_idle(self, seconds: float, *, keep: int = 0) -> None:
        """Close the connections that have been unused for this long, until each pool has `keep` left."""
        for native_pool in self._native_pools.values():
            native_pool.close_idle(seconds, keep=keep)
        for pool in self._elastic_pools:
            await pool.close_idle(seconds, keep=keep)

    async def close(self) -> None:
        """Close the idle connections now, and the others when they are returned."""
        self._is_closed = True
        await self._stack.aclose()

    def _configure(self, engine: Engine) -> None:
        """Prepare a new engine for sessions."""
        isolate_sessions(engine, self._hooks.get(SESSION_CONNECTION, ()))
        if not is_in_memory(engine.url):
            self._elastic_pools.append(ElasticPool(engine, waits_for_server=self.waits_for_server))

    def _require_url(self) -> str:
        if self.url is None:
            raise ConfigurationError("the tenant has no database; give it one, or set 'database' in the settings")
        return self.url


async def create_tables_in(engine: AsyncEngine, settings: Settings, extra_tables: Sequence[Table]) -> None:
    """Create the missing tables for the outbox, the inbox, leases and locks, and `extra_tables`."""
    await DatabaseMark(engine, settings).check()
    if await _has_all_tables(engine, settings, extra_tables):
        return

    await outbox.create_tables_async(engine, keep=bool(settings.outbox.keep), tables=settings.tables)
    await idempotency.create_tables_async(engine, tables=settings.tables)

    if required := [table for table in extra_tables if not is_optional(table)]:
        try:
            await create_feature_tables(engine, required)
        except NotPermitted as error:
            names = " and ".join(table.fullname for table in required)
            remedy = f"add {names} with a migration (Alembic detects them from reliamq.metadata), and {error.remedy}"
            raise NotPermitted(error.url, error.right, remedy) from error

    await create_optional_tables(engine, [table for table in extra_tables if is_optional(table)])


async def _has_all_tables(engine: AsyncEngine, settings: Settings, extra_tables: Sequence[Table]) -> bool:
    """Check the usual case in a few queries, and without the lock under which processes would start one by one."""
    tables = [*metadata_for(settings.tables).sorted_tables, *extra_tables]
    try:
        async with connect_for_reading(engine, autocommit=True) as connection:
            return await connection.run_sync(is_created, settings.tables, tables, keep=bool(settings.outbox.keep))
    except NotPermitted:  # creating the tables reports it, unless the table is optional
        return False
