"""Connects to the place where a tenant has its tables.  Tenants in one database share its connections."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager
from dataclasses import dataclass, field
from weakref import WeakKeyDictionary

from sqlalchemy import Connection, Engine, QueuePool, inspect, select
from sqlalchemy.exc import TimeoutError as PoolTimeout
from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.database import READING, has_table, lasting_faults, open_engine, open_sync_engine
from reliamq.idempotency.tables import placed, processed
from reliamq.outbox.table import outbox_tables, what_keeping_lacks
from reliamq.settings import Settings, Tenant
from reliamq.spi import ConfigurationError
from reliamq.stores.database import create_tables_in
from reliamq.tenancy.search_path import search_schema_first

__all__ = ["Database", "TenantDatabase"]

TURNS = 8
"""So many tenants of one database are relayed, counted or prepared at once.  It is less than a pool's connections."""


class Database:
    """The engines of one database, which are made at their first use.

    url: None if neither the tenant nor the settings name a database.  turns: is held for work in the background.
    tenants: how many tenants the database has.  stays_busy, pool_size: as for `reliamq.database.open_engine`.
    """

    def __init__(self, url: str | None, *, pool_size: int, stays_busy: bool = False) -> None:
        self.url = url
        self.tenants = 0
        self.turns = asyncio.Semaphore(max(1, min(TURNS, pool_size - 1)))
        self._stack, self._stays_busy = AsyncExitStack(), stays_busy
        self._pool_size = pool_size
        self._engine: AsyncEngine | None = None
        self._sync_engine: Engine | None = None
        self._is_closed = False
        # A test client may run each request in an event loop of its own
        self._reservations: WeakKeyDictionary[asyncio.AbstractEventLoop, asyncio.Semaphore] = WeakKeyDictionary()

    async def engine(self) -> AsyncEngine:
        """Return the async engine.  Raises the errors of `reliamq.database.open_engine`."""
        if self._engine is None:
            opening = open_engine(self._known_url(), stays_busy=self._stays_busy, pool_size=self._pool_size)
            self._engine = await self._stack.enter_async_context(opening)
            if self._is_closed:  # work for a removed tenant can still use it, but it keeps no connections
                await self._stack.aclose()
        return self._engine

    def sync_engine(self) -> Engine:
        """Return the engine for threads.  Raises the errors of `engine`."""
        if self._sync_engine is None:
            opening = open_sync_engine(self._known_url(), stays_busy=self._stays_busy, pool_size=self._pool_size)
            with ExitStack() as stack:
                self._sync_engine = stack.enter_context(opening)
                if not self._is_closed:
                    self._stack.enter_context(stack.pop_all())
        return self._sync_engine

    @asynccontextmanager
    async def reserve_sync_connection(self) -> AsyncIterator[None]:
        """Wait in the event loop until the engine for threads has a connection to spare, and reserve it for the block.

        If threads waited for the pool instead, they could use up the threads that the holders of its connections need.

        Raises:
            sqlalchemy.exc.TimeoutError: No connection became free within the timeout of the pool.
        """
        engine = self.sync_engine()
        connections = 1 if engine.dialect.name == "sqlite" else self._pool_size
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

    async def close(self) -> None:
        """Close the idle connections now, and the others when they are returned."""
        self._is_closed = True
        await self._stack.aclose()

    def _known_url(self) -> str:
        if self.url is None:
            raise ConfigurationError("it has no database; give it one, or set 'database' in the settings")
        return self.url


@dataclass(eq=False)
class TenantDatabase:
    """The tables of one tenant.  Its methods raise ConfigurationError if the tenant cannot be where it says."""

    tenant: Tenant
    database: Database
    settings: Settings
    _session_engine: AsyncEngine | None = field(default=None, init=False, repr=False)
    _sync_engine: Engine | None = field(default=None, init=False, repr=False)

    async def engine(self) -> AsyncEngine:
        """Return an engine that finds the tables without a schema in the tenant's schema."""
        engine = await self.database.engine()
        if self.tenant.schema is None:
            return engine
        self._check_schema(engine.dialect.name)
        return engine.execution_options(schema_translate_map={None: self.tenant.schema})

    async def session_engine(self) -> AsyncEngine:
        """Return the engine for the user's sessions, in which SQL text finds the tenant's tables too."""
        if self._session_engine is None:
            engine = await self.engine()
            if self.tenant.schema is not None:
                search_schema_first(engine.sync_engine, self.tenant.schema)
            self._session_engine = engine
        return self._session_engine

    def sync_engine(self) -> Engine:
        """Return the same for threads.  Call `engine` first, which checks the schema."""
        if self._sync_engine is None:
            engine = self.database.sync_engine()
            if self.tenant.schema is not None:
                engine = engine.execution_options(schema_translate_map={None: self.tenant.schema})
                search_schema_first(engine, self.tenant.schema)
            self._sync_engine = engine
        return self._sync_engine

    async def create_tables(self) -> None:
        """Create the tenant's missing tables, and check the columns and indexes of the others."""
        await create_tables_in(await self.engine(), self.settings)

    async def prepare(self) -> None:
        """Create the tables of a tenant that is new.  For any other tenant this takes only a few short queries."""
        engine = await self.engine()
        with lasting_faults(engine.url):
            async with engine.execution_options(**{READING: True}).connect() as connection:
                is_prepared = await connection.run_sync(self._is_prepared)
        if not is_prepared:
            await self.create_tables()

    def _is_prepared(self, connection: Connection) -> bool:
        tables = outbox_tables(self.settings.tables)
        # The tenant may be older than this table.  Asked by name, MySQL would refuse a user without a right to it
        if tables.later.name not in inspect(connection).get_table_names(connection.schema_for_object(tables.later)):
            return False
        if not all(has_table(connection, table) for table in (tables.lease, placed(processed, tables.settings))):
            return False
        # A migration makes the tables, but not the rows that must be in some of them
        has_rows = connection.scalar(select(tables.lease.c.bucket).limit(1)) is not None
        return has_rows and not (self.settings.outbox.keep and what_keeping_lacks(connection, tables))

    def _check_schema(self, dialect: str) -> None:
        if dialect != "postgresql":
            raise ConfigurationError(f"a tenant's schema needs PostgreSQL; on {dialect} give it a database of its own")
        if self.settings.tables.schema is not None:
            raise ConfigurationError("its tables cannot be both in its schema and in tables.schema; leave one out")
