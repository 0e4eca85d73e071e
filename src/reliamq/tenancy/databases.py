"""The databases of an application with tenants.

The database in the settings gets the tables for leases and locks, but no outbox. A session that belongs to no tenant
therefore fails when it adds a message.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import asynccontextmanager

from sqlalchemy import Connection, Table
from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq import idempotency
from reliamq.database import has_table, open_engine
from reliamq.database.connecting.server_limit import retry_while_full
from reliamq.outbox.table import outbox_tables
from reliamq.runtime.environment import WrongEnvironment
from reliamq.runtime.errors import summarize_error
from reliamq.runtime.sharing import KeepAlive
from reliamq.runtime.tasks import background_tasks
from reliamq.settings import Settings
from reliamq.spi import ConfigurationError, EffectGuard, Message, StoreUnavailable
from reliamq.spi.arguments import need
from reliamq.stores import Databases, InboxFactory, OutboxOpener, Relays, SessionSource
from reliamq.stores.lock_table.environment import DatabaseMark
from reliamq.stores.setup import TransactionSetup
from reliamq.telemetry import otel
from reliamq.tenancy.context import TenantScope
from reliamq.tenancy.database import TenantDatabase
from reliamq.tenancy.directory import TENANT_TIMEOUT_SECONDS, TenantDirectory, for_each_tenant
from reliamq.tenancy.guards import TenantLeases, TenantNativeGuard, TenantTransactions
from reliamq.tenancy.listing import Tenants
from reliamq.tenancy.relay import TenantRelays
from reliamq.topics.tenant import TENANT_HEADER

__all__ = ["TenantDatabases"]

logger = logging.getLogger("reliamq.tenants")

CREATE_TIMEOUT_SECONDS = 60.0
MAX_REPORTED_FAILURES = 5


class TenantDatabases(Databases):
    """A schema or a database for each tenant that the function `tenants` returns."""

    has_tenants = True

    def __init__(
        self,
        tenants: Tenants,
        settings: Settings,
        extra_tables: Sequence[Table] = (),
        setup: TransactionSetup | None = None,
        cache: KeepAlive | None = None,
    ) -> None:
        super().__init__(settings, extra_tables, setup, cache)
        self._directory = TenantDirectory(tenants, settings, extra_tables, setup, cache)
        self._stack.push_async_callback(self._directory.close)
        self._prepared: dict[str, TenantDatabase] = {}
        self._is_refreshing = False

    async def prepare(self, create_tables: Callable[[], Awaitable[None]]) -> None:
        tenant_dbs = await self._list()
        _warn_of_fallback_tenants(tenant_dbs)
        await retry_while_full(self._create_shared_tables)

        results = await for_each_tenant(tenant_dbs, TenantDatabase.prepare)
        for result in results.values():
            if isinstance(result, WrongEnvironment):
                raise result

        if failures := _describe_failures(results):
            logger.warning("starting although some tenants are unavailable: %s", failures)

    async def create_tables(self, tenant: str | None) -> None:
        tenant_dbs = await self._list()
        if tenant is not None:
            await self._directory.require(tenant).create_tables()
            return

        await self._create_shared_tables()
        results = await for_each_tenant(tenant_dbs, TenantDatabase.create_tables, seconds=CREATE_TIMEOUT_SECONDS)
        if failures := _describe_failures(results):
            raise StoreUnavailable("tables were created for all tenants except", failures)

    async def startup_engines(self) -> Sequence[AsyncEngine]:
        return []

    def check_tenant(self, argument: str, tenant: str | None) -> None:
        need(isinstance(tenant, str), argument, "a name, because each tenant has its own tables", tenant)

    def owners_of(self, message: Message) -> Sequence[str | None]:
        tenant = message.headers.get(TENANT_HEADER)
        return [] if tenant is None else [tenant]

    async def tenant_names(self) -> Sequence[str | None]:
        return [tenant_db.tenant.name for tenant_db in await self._list()]

    async def tenant_urls(self) -> Sequence[str]:
        urls = dict.fromkeys(tenant_db.tenant.database for tenant_db in await self._list())
        return [url for url in urls if url is not None and url != self.settings.database]

    async def engine(self, tenant: str | None) -> AsyncEngine:
        if tenant is None:
            raise ConfigurationError("each tenant has its own outbox; select one with tenant=… or --tenant")

        await self._list()
        return await self._engine_of(self._directory.require(tenant))

    async def _engine_of(self, tenant_db: TenantDatabase) -> AsyncEngine:
        engine = await tenant_db.engine()
        if self._cache is not None:  # jobs change tenants that this process has never prepared
            async with asyncio.timeout(TENANT_TIMEOUT_SECONDS):
                await DatabaseMark(engine, self.settings).check_once()
        return engine

    async def for_each[T](
        self, work: Callable[[AsyncEngine], Awaitable[T]], *, feature: str = "the outbox"
    ) -> Mapping[str | None, T | Exception]:
        async def run(tenant_db: TenantDatabase) -> T:
            return await work(await self._engine_of(tenant_db))

        results = await for_each_tenant(await self._list(), run)
        return dict(results.items())

    def relays(self, open_outbox: OutboxOpener | None = None) -> Relays:
        self._is_refreshing = True  # the relays refresh the list
        return TenantRelays(self._directory, self.settings, self.outbox)

    async def for_transaction(self, tenant: str | None) -> SessionSource:
        self.check_tenant("transaction: tenant", tenant)
        name = str(tenant)

        await self.start_refreshing()
        if await self._directory.find(name) is None and self._directory.refresh_error is not None:
            raise self._directory.refresh_error

        tenant_db = self._directory.require(name)
        tenant_db.database.waits_for_server = True
        if self._prepared.get(name) is not tenant_db:  # a tenant that is newer than this process may have no tables
            await retry_while_full(tenant_db.prepare)
            self._prepared[name] = tenant_db

        return tenant_db

    async def start_refreshing(self) -> None:
        if not self._is_refreshing:
            self._is_refreshing = True
            with otel.quiet():
                await self._stack.enter_async_context(background_tasks(self._directory.refresh_periodically()))

    @asynccontextmanager
    async def open_inbox(
        self, create_guard: InboxFactory, *, in_threads: bool, connection_classes: Collection[str] = ()
    ) -> AsyncIterator[Mapping[str, EffectGuard]]:
        guard = TenantTransactions(
            self._directory, create_guard, in_threads=in_threads, connection_classes=connection_classes
        )
        try:
            yield {"transaction": guard, **{name: TenantNativeGuard(guard, name) for name in connection_classes}}
        finally:
            await guard.close()

    async def shrink_handler_pools(self, url: str, seconds: float) -> None:
        for database in {tenant_db.database for tenant_db in self._directory.current.values()}:
            if database.url == url:
                await database.close_idle(seconds, keep=1)

    def inbox_guards(self, guard: EffectGuard) -> Mapping[str | None, idempotency.TransactionGuard]:
        return dict(guard.guards_by_tenant().items()) if isinstance(guard, TenantTransactions) else {}

    def scope_leases(self, guard: EffectGuard) -> EffectGuard:
        return TenantLeases(guard)

    @property
    def scope(self) -> TenantScope:
        return TenantScope(self._directory)

    @property
    def is_in_main_database(self) -> bool:
        main = (None, self.settings.database)
        return all(tenant_db.tenant.database in main for tenant_db in self._directory.current.values())

    async def _list(self) -> Sequence[TenantDatabase]:
        if self._is_refreshing:
            await self._directory.first_refresh_done.wait()
        else:
            await self._directory.refresh()

        return list(self._directory.current.values())

    async def _create_shared_tables(self) -> None:
        if self.settings.database is None:
            return

        async with open_engine(self.settings.database) as engine:
            await DatabaseMark(engine, self.settings).check()
            await idempotency.create_tables_async(engine, tables=self.settings.tables)
            async with engine.connect() as connection:
                await connection.run_sync(self._reject_unowned_outbox)

    def _reject_unowned_outbox(self, connection: Connection) -> None:
        """Raise ConfigurationError if the database in the settings has an outbox that belongs to no tenant."""
        outbox = outbox_tables(self.settings.tables).message
        default_schemas = (None, connection.dialect.default_schema_name)
        has_owner = any(
            tenant_db.database.url == self.settings.database and tenant_db.tenant.schema in default_schemas
            for tenant_db in self._directory.current.values()
        )

        if not has_owner and has_table(connection, outbox):
            raise ConfigurationError(
                f"table {outbox.fullname} belongs to no tenant, so no relay would send a message that a session adds "
                "to it by mistake; drop it when it is empty, or list a tenant for it, such as Tenant('main'). In that "
                "case, do not replay rows that were sent earlier: they would get new ids and take effect again"
            )


def _warn_of_fallback_tenants(tenant_dbs: Sequence[TenantDatabase]) -> None:
    for tenant_db in tenant_dbs:
        if tenant_db.tenant.schema in (None, "public") and tenant_db.database.tenant_count > 1:
            logger.warning(
                "tenant '%s' uses the default schema of a database that has other tenants, so it receives the rows and "
                "messages of any session that selects no tenant, or whose tenant lacks a table; give it its own schema",
                tenant_db.tenant.name,
            )


def _describe_failures(results: Mapping[str, Exception | None]) -> str:
    """Name the first few tenants that failed, with their errors. The result is empty if none failed."""
    failures = [f"tenant '{name}' ({summarize_error(error)})" for name, error in results.items() if error is not None]
    description = ", ".join(failures[:MAX_REPORTED_FAILURES])

    if len(failures) > MAX_REPORTED_FAILURES:
        description += f" and {len(failures) - MAX_REPORTED_FAILURES} more"
    return description
