"""Opens the databases that hold history: the application's own, and those in the setting `services`."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass

from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.database import READING, open_engine
from reliamq.settings import TableSettings
from reliamq.settings.model import TENANT_PLACEHOLDER, ServiceSettings
from reliamq.stores import Databases

__all__ = ["Source", "Sources", "open_sources", "prepared_source"]


@dataclass(frozen=True, slots=True)
class Source:
    """One set of reliamq's tables.

    Attributes:
        service: The name in the setting `services`, or None for this application.
        tenant: The tenant that owns the tables, or None if they are not a tenant's.
        engine: The database. It connects on first use. Only this application's own tables may be written.
        tables: The prefix and schema of the tables.
    """

    service: str | None
    tenant: str | None
    engine: AsyncEngine
    tables: TableSettings

    @property
    def reading(self) -> AsyncEngine:
        """The engine for queries, which takes no write lock on SQLite."""
        return self.engine.execution_options(**{READING: True})


class Sources:
    """The databases of an application and of the other services that it knows. Create it with `open_sources`."""

    def __init__(self, databases: Databases, stack: AsyncExitStack) -> None:
        self._databases = databases
        self._stack = stack
        self._engines: dict[str, AsyncEngine] = {}

    async def tenants(self) -> Sequence[str | None]:
        """Return the application's tenants, or `[None]` if it has a single database."""
        return await self._databases.tenant_names()

    async def cache_tenants(self) -> None:
        """List the tenants in the background from now on, instead of once for each call."""
        await self._databases.start_refreshing()

    async def own(self, tenant: str | None) -> Source:
        """Return the application's own tables for one of `tenants`."""
        return Source(None, tenant, await self._databases.engine(tenant), self._databases.settings.tables)

    async def others(self, tenant: str | None) -> Sequence[Source]:
        """Return the tables in which the other services handle the messages of one of `tenants`."""
        services = self._databases.settings.services
        return [
            await self._open(name, service, tenant)
            for name, service in services.items()
            if tenant is not None or not service.has_tenants
        ]

    async def _open(self, name: str, service: ServiceSettings, tenant: str | None) -> Source:
        url = service.database.replace(TENANT_PLACEHOLDER, tenant or "")
        schema = service.schema and service.schema.replace(TENANT_PLACEHOLDER, tenant or "")
        if url not in self._engines:
            self._engines[url] = await self._stack.enter_async_context(open_engine(url))

        tables = TableSettings(prefix=service.prefix, schema=schema)
        return Source(name, tenant if service.has_tenants else None, self._engines[url], tables)


@asynccontextmanager
async def open_sources(databases: Databases) -> AsyncIterator[Sources]:
    """Yield the sources, and close the engines of the other services afterwards. The caller closes `databases`."""
    async with AsyncExitStack() as stack:
        yield Sources(databases, stack)


async def prepared_source(databases: Databases, tenant: str | None) -> Source:
    """Return the application's own tables for writing. The tables of a new tenant are created first."""
    if tenant is not None:
        await databases.for_transaction(tenant)
    return Source(None, tenant, await databases.engine(tenant), databases.settings.tables)
