"""The engines and tables of one tenant. Tenants in the same database share its connection pools."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field

from sqlalchemy import Connection, Engine, Table, select
from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.database import has_table
from reliamq.database.access import connect_for_reading
from reliamq.database.native import NativeSource
from reliamq.database.schema.tables import absent_tables
from reliamq.idempotency.tables import placed, processed
from reliamq.outbox.table import describe_missing_retention, outbox_tables
from reliamq.settings import Settings, Tenant
from reliamq.spi import ConfigurationError
from reliamq.stores.database import create_tables_in
from reliamq.stores.lock_table.environment import DatabaseMark
from reliamq.stores.optional_tables import create_optional_tables, is_optional
from reliamq.tenancy.pools import DatabasePools
from reliamq.tenancy.search_path import search_schema_first

__all__ = ["TenantDatabase"]


@dataclass(eq=False)
class TenantDatabase:
    """The tables of one tenant. The methods raise ConfigurationError if its schema or database is invalid."""

    tenant: Tenant
    database: DatabasePools
    settings: Settings
    extra_tables: Sequence[Table] = ()
    _session_engine: AsyncEngine | None = field(default=None, init=False, repr=False)
    _sync_engine: Engine | None = field(default=None, init=False, repr=False)

    async def engine(self) -> AsyncEngine:
        """Return the engine for background work, which maps tables without a schema to the tenant's schema."""
        return self._with_schema(await self.database.engine())

    def _with_schema(self, engine: AsyncEngine) -> AsyncEngine:
        if self.tenant.schema is None:
            return engine

        self._check_schema(engine.dialect.name)
        return engine.execution_options(schema_translate_map=self._schemas_for(engine))

    def _schemas_for(self, engine: Engine | AsyncEngine) -> dict[str | None, str | None]:
        return {**(engine.get_execution_options().get("schema_translate_map") or {}), None: self.tenant.schema}

    async def session_engine(self) -> AsyncEngine:
        """Return the engine for the user's sessions, in which textual SQL also finds the tenant's tables."""
        if self._session_engine is None:
            engine = self._with_schema(await self.database.session_engine())
            if self.tenant.schema is not None:
                search_schema_first(engine.sync_engine, self.tenant.schema)
            self._session_engine = engine

        return self._session_engine

    def sync_engine(self) -> Engine:
        """Return the equivalent of `session_engine` for threads. Call `engine` first, which validates the schema."""
        if self._sync_engine is None:
            engine = self.database.sync_engine()
            if self.tenant.schema is not None:
                engine = engine.execution_options(schema_translate_map=self._schemas_for(engine))
                search_schema_first(engine, self.tenant.schema)
            self._sync_engine = engine

        return self._sync_engine

    async def native_source(self, connection_class: str) -> NativeSource:
        """Return the equivalent of `session_engine` for native connections."""
        await self.session_engine()  # validates the schema
        source = await self.database.native_source(connection_class)
        return source._replace(schema=self.tenant.schema)

    def reserve_sync_connection(self) -> AbstractAsyncContextManager[None]:
        """See `reliamq.stores.database.Database.reserve_sync_connection`."""
        return self.database.reserve_sync_connection()

    async def create_tables(self) -> None:
        """Create the tenant's missing tables, and check the columns and indexes of the existing ones."""
        await create_tables_in(await self.engine(), self.settings, self.extra_tables)

    async def prepare(self) -> None:
        """Create the tables of a new tenant. For an existing tenant, this only runs a few short queries."""
        engine = await self.engine()
        await DatabaseMark(engine, self.settings).check()
        optional = [table for table in self.extra_tables if is_optional(table)]

        async with connect_for_reading(engine) as connection:
            is_prepared = await connection.run_sync(self._is_prepared)
            has_optional = is_prepared and not await connection.run_sync(absent_tables, optional)

        if not is_prepared:
            await self.create_tables()
        elif not has_optional:
            await create_optional_tables(engine, optional)

    def _is_prepared(self, connection: Connection) -> bool:
        tables = outbox_tables(self.settings.tables)

        if absent_tables(connection, [tables.later]):  # the tenant may predate this table
            return False

        extra = [table for table in self.extra_tables if not is_optional(table)]
        required = (tables.lease, placed(processed, tables.settings), *extra)
        if not all(has_table(connection, table) for table in required):
            return False

        # A migration creates the tables, but not their initial rows
        has_rows = connection.scalar(select(tables.lease.c.bucket).limit(1)) is not None
        return has_rows and not (self.settings.outbox.keep and describe_missing_retention(connection, tables))

    def _check_schema(self, dialect: str) -> None:
        if dialect != "postgresql":
            raise ConfigurationError(f"a tenant's schema needs PostgreSQL; on {dialect}, give it its own database")
        if self.settings.tables.schema is not None:
            raise ConfigurationError("a tenant's schema cannot be combined with tables.schema; remove one of them")
