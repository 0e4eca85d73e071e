"""Gives each tenant of an application a database or a schema that belongs to one test."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from contextlib import AsyncExitStack

from sqlalchemy import MetaData
from sqlalchemy.schema import CreateSchema

from reliamq.app import Registry, Reliamq
from reliamq.database import READING, has_table, open_engine, open_sync_engine
from reliamq.outbox.table import outbox_tables
from reliamq.runtime.clock import Clock
from reliamq.settings import Settings, Tenant
from reliamq.spi import Message, Publisher
from reliamq.stores import Databases
from reliamq.tenancy.listing import list_tenants
from reliamq.tenancy.tenant_relay import TenantPublisher
from reliamq.testing.staging.database import new_database
from reliamq.testing.staging.outbox import StagedOutbox, read_messages
from reliamq.topics.tenant import of_tenant

__all__ = ["TenantOutboxes", "TenantSandbox"]


class TenantSandbox:
    """Wraps the application's tenant function, and replaces the location of every tenant that it returns.

    On PostgreSQL, tenants keep their schemas, and each real database gets one substitute. On SQLite and MySQL, which
    cannot hold such schemas, each tenant gets its own database. The real URLs are only compared, never opened.

    Args:
        app: The application, which must still have its real settings.
        database: The URL of the test's main database, which replaces the one in those settings.
        server: Where to create more databases. See `new_database`.
        metadata: The user's tables, which are created for each tenant.

    Attributes:
        current: The result of the latest call of `refresh`.
    """

    def __init__(self, app: Reliamq, database: str, server: str | None, metadata: MetaData | None) -> None:
        self._app = app
        self._real_settings = app.settings
        self._database = database
        self._server = server
        self._metadata = metadata

        self._stack = AsyncExitStack()
        self._lock = asyncio.Lock()  # the worker, the relay and the test's transactions list the tenants independently
        self._urls: dict[tuple[str | None, str | None], str] = {(None, None): database}
        self._substitutes: dict[Tenant, Tenant] = {}
        self.current: Sequence[Tenant] = ()

    async def refresh(self) -> Sequence[Tenant]:
        """Return the tenants at their locations for this test, and create the locations of new tenants."""
        # Read on each call, because the test may have replaced the function
        tenants = (await list_tenants(self._app.tenants or list, self._real_settings)).values()

        async with self._lock:
            for tenant in tenants:
                if tenant not in self._substitutes:
                    self._substitutes[tenant] = await self._create_substitute(tenant)

        self.current = [self._substitutes[tenant] for tenant in tenants]
        return self.current

    async def aclose(self) -> None:
        """Drop the tenants' databases."""
        await self._stack.aclose()

    async def _create_substitute(self, tenant: Tenant) -> Tenant:
        has_schemas = self._database.startswith("postgres")
        schema = tenant.schema if has_schemas else None
        is_in_main_database = tenant.database in (None, self._real_settings.database, self._database)

        location = (None if is_in_main_database else tenant.database, None if has_schemas else tenant.schema)
        if location not in self._urls:
            self._urls[location] = await self._stack.enter_async_context(new_database(self._server))
        url = self._urls[location]

        async with open_engine(url) as engine, engine.begin() as connection:
            if schema is not None:
                await connection.execute(CreateSchema(schema, if_not_exists=True))
                await connection.execution_options(schema_translate_map={None: schema})
            if self._metadata is not None:
                await connection.run_sync(self._metadata.create_all)

        return Tenant(tenant.name, schema=schema, database=None if url == self._database else url)


class TenantOutboxes:
    """The equivalent of `StagedOutbox` for the outboxes of all tenants, which are relayed one after another."""

    def __init__(self, sandbox: TenantSandbox, databases: Databases, publisher: Publisher, clock: Clock) -> None:
        self._sandbox = sandbox
        self._databases = databases
        self._publisher = publisher
        self._clock = clock
        self._outboxes: dict[Tenant, StagedOutbox] = {}

    @property
    def next_run(self) -> float | None:
        return _earliest(outbox.next_run for outbox in self._outboxes.values())

    @property
    def next_later(self) -> float | None:
        return _earliest(outbox.next_later for outbox in self._outboxes.values())

    async def send(self, registry: Registry) -> bool:
        self._outboxes = {
            tenant: self._outboxes.get(tenant) or await self._open(tenant) for tenant in await self._sandbox.refresh()
        }

        had_rows = [await outbox.send(registry) for outbox in self._outboxes.values()]
        return any(had_rows)

    def messages(self) -> Sequence[Message]:
        settings = self._databases.settings
        return [message for tenant in self._sandbox.current for message in _read_outbox(settings, tenant)]

    async def _open(self, tenant: Tenant) -> StagedOutbox:
        await self._databases.create_tables(tenant.name)  # the test may have added this tenant
        engine = await self._databases.engine(tenant.name)
        publisher = TenantPublisher(self._publisher, tenant.name)
        return StagedOutbox(engine, self._databases.settings, publisher, self._clock, tenant.name)


def _read_outbox(settings: Settings, tenant: Tenant) -> list[Message]:
    """Return the messages in a tenant's outbox, with the ids, keys and headers that its relay will give them."""
    with open_sync_engine(str(tenant.database or settings.database)) as engine, engine.connect() as connection:
        connection.execution_options(**{READING: True})
        if tenant.schema is not None:
            connection.execution_options(schema_translate_map={None: tenant.schema})

        if not has_table(connection, outbox_tables(settings.tables).later):  # a new tenant that has not been used yet
            return []
        return [of_tenant(tenant.name, message) for message in read_messages(connection, settings.tables)]


def _earliest(times: Iterable[float | None]) -> float | None:
    return min((time for time in times if time is not None), default=None)
