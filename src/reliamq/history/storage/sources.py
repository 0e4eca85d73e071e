"""Opens the sources of history: the application's own database, and those of the setting `services`."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, aclosing, asynccontextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, NoReturn
from urllib.parse import unquote, urlsplit

from sqlalchemy import URL, NullPool
from sqlalchemy.ext.asyncio import AsyncEngine, create_async_engine

from reliamq.database import READING, open_engine
from reliamq.database.urls import shown
from reliamq.settings import TableSettings
from reliamq.settings.model import TENANT_PLACEHOLDER, ServiceSettings
from reliamq.spi import ConfigurationError
from reliamq.stores import Databases

if TYPE_CHECKING:  # it needs httpx, which is optional
    from reliamq.history.storage.remote.client import ServiceClient

__all__ = [
    "MissingFile",
    "RemoteSource",
    "Source",
    "Sources",
    "lacks_file",
    "open_sources",
    "prepared_source",
    "require_file",
]


class MissingFile(ConfigurationError):
    """The file of a SQLite database does not exist."""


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


@dataclass(frozen=True, slots=True)
class RemoteSource:
    """One set of another service's tables, which is read through its dashboard. See `Source` for the fields."""

    service: str
    tenant: str | None
    client: ServiceClient


class Sources:
    """The databases of an application and of the other services that it knows. Create it with `open_sources`."""

    def __init__(self, databases: Databases, stack: AsyncExitStack) -> None:
        self._databases = databases
        self._stack = stack
        self._engines: dict[str, AsyncEngine] = {}
        self._clients: dict[str, ServiceClient] = {}

    async def tenants(self) -> Sequence[str | None]:
        """Return the application's tenants, or `[None]` if it has a single database.

        After the first success, they are listed in the background. Otherwise `own` would list all for each tenant.
        """
        tenants = await self._databases.tenant_names()
        await self._databases.start_refreshing()
        return tenants

    async def own(self, tenant: str | None) -> Source:
        """Return the application's own tables for one of `tenants`."""
        return Source(None, tenant, await self._databases.engine(tenant), self._databases.settings.tables)

    async def main(self) -> Source:
        """Return the tables of the database in the settings, which has the leases of all tenants."""
        return Source(None, None, await self._databases.main_engine("a lease"), self._databases.settings.tables)

    async def others(self, tenant: str | None) -> Sequence[Source | RemoteSource]:
        """Return the tables in which the other services handle the messages of one of `tenants`.

        The error of an unusable URL is raised only when its source is read, so it affects only its own service.
        """
        sources: list[Source | RemoteSource] = [*await self.other_databases(tenant)]
        for name, service in self._databases.settings.services.items():
            if service.url:
                client = await self._client_of(name, service)
                if tenant is not None or not client.has_tenants:
                    sources.append(RemoteSource(name, tenant if client.has_tenants else None, client))
        return sources

    async def other_databases(self, tenant: str | None) -> Sequence[Source]:
        """Return those of `others` that have a `database` in the settings."""
        services = self._databases.settings.services
        return [
            await self._open(name, service, tenant)
            for name, service in services.items()
            if service.database and (tenant is not None or not service.has_tenants)
        ]

    async def _client_of(self, name: str, service: ServiceSettings) -> ServiceClient:
        from reliamq.history.storage.remote.client import ServiceClient

        if name not in self._clients:
            client = await self._stack.enter_async_context(aclosing(ServiceClient(name, service)))
            await client.connect()
            self._clients[name] = client
        return self._clients[name]

    async def _open(self, name: str, service: ServiceSettings, tenant: str | None) -> Source:
        url = service.database.replace(TENANT_PLACEHOLDER, tenant or "")
        schema = service.schema and service.schema.replace(TENANT_PLACEHOLDER, tenant or "")
        if url not in self._engines:
            self._engines[url] = await self._open_engine(name, url)

        tables = TableSettings(prefix=service.prefix, schema=schema)
        return Source(name, tenant if service.has_tenants else None, self._engines[url], tables)

    async def _open_engine(self, name: str, url: str) -> AsyncEngine:
        try:
            if not url.startswith("sqlite"):
                return await self._databases.engine_at(url)

            # Never cached, because an open connection would keep reading a file that a restore has replaced
            engine = await self._stack.enter_async_context(open_engine(url))
            require_file(engine.url)
        except ConfigurationError as error:
            return _failing_engine(name, error)
        return engine


def require_file(url: URL) -> None:
    """Raise MissingFile if a URL names a SQLite file that does not exist, because connecting would create it."""
    if lacks_file(url):
        raise MissingFile(f"{shown(url)}: there is no such file; start the service once, or correct the path")


def lacks_file(url: URL) -> bool:
    """Return whether a URL names a SQLite file that does not exist."""
    if url.get_backend_name() != "sqlite":
        return False

    path = url.database or ""
    if path.startswith("file:") and "uri" in url.query:
        path = unquote(urlsplit(path).path)
    return not os.path.isfile(path)


def _failing_engine(service: str, error: ConfigurationError) -> AsyncEngine:
    """Return an engine that reports `error` instead of connecting. It holds no resources."""

    async def refuse() -> NoReturn:
        kind = MissingFile if isinstance(error, MissingFile) else ConfigurationError
        raise kind(str(error)) from error

    return create_async_engine(
        URL.create("sqlite+aiosqlite", database=service), async_creator=refuse, poolclass=NullPool
    )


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
