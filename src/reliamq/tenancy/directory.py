"""Maps tenant names to their databases, and follows changes in the user's list of tenants."""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence

import anyio
from sqlalchemy import Table

from reliamq.runtime.polling import poll
from reliamq.runtime.sharing import KeepAlive
from reliamq.settings import Settings, Tenant
from reliamq.spi import ConfigurationError, ReliamqError
from reliamq.stores.setup import TransactionSetup
from reliamq.tenancy.database import TenantDatabase
from reliamq.tenancy.listing import Tenants, list_tenants
from reliamq.tenancy.pools import DatabasePools

__all__ = ["TENANT_TIMEOUT_SECONDS", "TenantDirectory", "for_each_tenant"]

logger = logging.getLogger("reliamq.tenants")

REFRESH_INTERVAL_SECONDS = 5.0
"""How often a relay or a worker lists the tenants."""
TENANT_TIMEOUT_SECONDS = 10.0


class TenantDirectory:
    """The known tenants and their databases. It is empty until the first refresh.

    Attributes:
        current: The database of each tenant by name, as of the last successful refresh.
        refresh_error: The error of the last refresh by `refresh_periodically` or `find`, or None.
        first_refresh_done: Set when `refresh_periodically` has finished its first refresh, successfully or not.
    """

    def __init__(
        self,
        tenants: Tenants,
        settings: Settings,
        extra_tables: Sequence[Table] = (),
        setup: TransactionSetup | None = None,
        cache: KeepAlive | None = None,
    ) -> None:
        self._tenants = tenants
        self._settings = settings
        self._extra_tables = extra_tables
        self._setup = setup or TransactionSetup()
        self._cache = cache
        self._databases: dict[str | None, DatabasePools] = {}
        self._refresh_lock = asyncio.Lock()
        self._looked_up: set[str] = set()  # names that have triggered a refresh since the last periodic one

        self.current: Mapping[str, TenantDatabase] = {}
        self.refresh_error: ReliamqError | None = None
        self.first_refresh_done = asyncio.Event()

    async def refresh(self) -> None:
        """List the tenants. Raises the errors of `list_tenants`, and then leaves the directory unchanged."""
        listed = await list_tenants(self._tenants, self._settings)
        self.current = {name: self._database_for(tenant) for name, tenant in listed.items()}

        counts = Counter(tenant_db.database for tenant_db in self.current.values())
        for database in self._databases.values():
            database.tenant_count = counts[database]

    async def refresh_periodically(self, on_refresh: Callable[[], None] = lambda: None) -> None:
        """Refresh and close unused databases until cancelled. Errors are logged. `on_refresh` follows each attempt."""

        async def step() -> float:
            await self._close([database for database in self._databases.values() if not database.tenant_count])

            async with self._refresh_lock:
                await self._try_to_refresh()
                self._looked_up.clear()

            self.first_refresh_done.set()
            on_refresh()
            return REFRESH_INTERVAL_SECONDS

        await poll(step, REFRESH_INTERVAL_SECONDS)

    async def find(self, name: str) -> TenantDatabase | None:
        """Return a tenant's database, or None. An unknown name triggers a refresh, at most once every few seconds."""
        if name not in self.current and name not in self._looked_up:
            async with self._refresh_lock:
                if name not in self.current and name not in self._looked_up:
                    await self._try_to_refresh()
                    self._looked_up.add(name)

        return self.current.get(name)

    def require(self, name: str) -> TenantDatabase:
        """Return the database of a listed tenant. Raises ConfigurationError for any other name."""
        if name not in self.current:
            raise ConfigurationError(f"there is no tenant '{name}' among the {len(self.current)} that are listed")
        return self.current[name]

    async def close(self) -> None:
        """Close the connections to all databases."""
        await self._close(list(self._databases.values()))

    async def _try_to_refresh(self) -> None:
        try:
            await self.refresh()
            self.refresh_error = None
        except ReliamqError as error:
            logger.warning("cannot list the tenants; keeping the previous list: %s", error)
            self.refresh_error = error

    def _database_for(self, tenant: Tenant) -> TenantDatabase:
        known = self.current.get(tenant.name)
        if known is not None and known.tenant == tenant:
            return known

        url = tenant.database or self._settings.database
        if url not in self._databases:
            self._databases[url] = DatabasePools(
                url, pool_size=self._settings.database_pool_size, setup=self._setup, cache=self._cache
            )
        return TenantDatabase(tenant, self._databases[url], self._settings, self._extra_tables)

    async def _close(self, databases: list[DatabasePools]) -> None:
        for database in databases:
            del self._databases[database.url]

        with anyio.CancelScope(shield=True):  # they close concurrently, and each has a timeout
            await asyncio.gather(*(database.close() for database in databases))


async def for_each_tenant[T](
    tenant_dbs: Iterable[TenantDatabase],
    work: Callable[[TenantDatabase], Awaitable[T]],
    *,
    seconds: float = TENANT_TIMEOUT_SECONDS,
) -> Mapping[str, T | Exception]:
    """Run an operation for many tenants concurrently.

    Args:
        tenant_dbs: The databases of the tenants.
        work: The operation.
        seconds: The timeout for each tenant.

    Returns:
        Each tenant's result or error, sorted by tenant name.
    """
    results: dict[str, T | Exception] = {}

    async def run(tenant_db: TenantDatabase) -> None:
        try:
            async with tenant_db.database.background_slots, asyncio.timeout(seconds):
                results[tenant_db.tenant.name] = await work(tenant_db)
        except Exception as error:  # one tenant's failure must not affect the others
            results[tenant_db.tenant.name] = error

    async with anyio.create_task_group() as tasks:
        for tenant_db in tenant_dbs:
            tasks.start_soon(run, tenant_db)

    return dict(sorted(results.items()))
