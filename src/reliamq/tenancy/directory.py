"""Keeps the sites of all tenants up to date with the user's list."""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from contextlib import asynccontextmanager
from typing import TypeVar

import anyio

from reliamq.settings import Settings, Tenant
from reliamq.spi import ConfigurationError, ReliamqError
from reliamq.tenancy.database import Database, TenantDatabase
from reliamq.tenancy.listing import Tenants, list_tenants

__all__ = ["TenantDirectory", "on_each", "open_directory"]

logger = logging.getLogger("reliamq.tenants")
T = TypeVar("T")
EVERY_SECONDS = 5.0
"""How often a relay or a worker asks for the list of tenants."""
ANSWER_SECONDS = 10.0


class TenantDirectory:
    """Knows the tenants, and their databases.

    current: the site of each tenant by its name, as it was last listed.  fault: why the last listing failed, or None.
    asked: is set when `keep_current` has asked for the first time.
    """

    def __init__(self, tenants: Tenants, settings: Settings) -> None:
        self._tenants, self._settings = tenants, settings
        self._databases: dict[str | None, Database] = {}
        self._asking, self._missed, self.asked = asyncio.Lock(), set[str](), asyncio.Event()
        self.current: Mapping[str, TenantDatabase] = {}
        self.fault: ReliamqError | None = None

    async def refresh(self) -> None:
        """Ask for the list of tenants.  Raises the errors of `list_tenants`; then the tenants stay as they were."""
        listed = await list_tenants(self._tenants, self._settings)
        self.current = {name: self._site_of(tenant) for name, tenant in listed.items()}
        counts = Counter(site.database for site in self.current.values())
        for database in self._databases.values():
            database.tenants = counts[database]

    async def keep_current(self, then: Callable[[], None] = lambda: None) -> None:
        """Ask for the list every few seconds, and log errors, until cancelled.  then: is called after each question."""
        while True:
            await self._close([one for one in self._databases.values() if not one.tenants])
            async with self._asking:
                await self._try_to_refresh()
                self._missed.clear()
            self.asked.set()
            then()
            await anyio.sleep(EVERY_SECONDS)

    async def find(self, name: str) -> TenantDatabase | None:
        """Return the site of a tenant, or None.  An unknown name makes this ask for the list, once in a few seconds."""
        if name not in self.current and name not in self._missed:
            async with self._asking:
                if name not in self.current and name not in self._missed:
                    await self._try_to_refresh()
                    self._missed.add(name)
        return self.current.get(name)

    def named(self, name: str) -> TenantDatabase:
        """Return the site of a listed tenant.  Raises ConfigurationError for any other name."""
        if name not in self.current:
            raise ConfigurationError(f"there is no tenant '{name}' among the {len(self.current)} that are listed")
        return self.current[name]

    async def close(self) -> None:
        """Close the connections to all databases."""
        await self._close(list(self._databases.values()))

    async def _try_to_refresh(self) -> None:
        try:
            await self.refresh()
            self.fault = None
        except ReliamqError as error:
            logger.warning("the tenants stay as they were last listed: %s", error)
            self.fault = error

    def _site_of(self, tenant: Tenant) -> TenantDatabase:
        if (known := self.current.get(tenant.name)) is not None and known.tenant == tenant:
            return known
        url = tenant.database or self._settings.database
        database = self._databases.setdefault(url, Database(url, pool_size=self._settings.database_pool_size))
        return TenantDatabase(tenant, database, self._settings)

    async def _close(self, databases: list[Database]) -> None:
        for database in databases:
            del self._databases[database.url]
        with anyio.CancelScope(shield=True):  # each closes in limited time, and all at once
            await asyncio.gather(*(database.close() for database in databases))


@asynccontextmanager
async def open_directory(tenants: Tenants, settings: Settings) -> AsyncIterator[TenantDirectory]:
    """Yield the sites of an application, which are not listed yet, and close their connections at the end."""
    sites = TenantDirectory(tenants, settings)
    try:
        yield sites
    finally:
        await sites.close()


async def on_each(
    sites: Iterable[TenantDatabase], work: Callable[[TenantDatabase], Awaitable[T]], *, seconds: float = ANSWER_SECONDS
) -> Mapping[str, T | Exception]:
    """Do some work for many tenants at once, and return by their names what it returned, or the error of the tenant.

    seconds: how long the work for one tenant may take; after that its error is TimeoutError.
    """
    results: dict[str, T | Exception] = {}

    async def on_one(site: TenantDatabase) -> None:
        try:
            async with site.database.turns, asyncio.timeout(seconds):
                results[site.tenant.name] = await work(site)
        except Exception as error:  # whatever is wrong with one tenant, the others go on
            results[site.tenant.name] = error

    async with anyio.create_task_group() as tasks:
        for site in sites:
            tasks.start_soon(on_one, site)
    return dict(sorted(results.items()))
