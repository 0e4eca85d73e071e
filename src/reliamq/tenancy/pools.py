"""The connection pools of a database that holds tenants.

All background work of an event loop, such as relaying, monitoring and cleanup, shares one pool for each database. The
user's transactions have their own pools. Otherwise slow handlers would stop the relay, and handlers that call
`app.transaction` could deadlock. Every pool closes idle connections, so an idle database keeps only the polled one.
"""

from __future__ import annotations

import asyncio

from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.database.pools import shared_engines
from reliamq.runtime.sharing import KeepAlive
from reliamq.stores.database import Database
from reliamq.stores.setup import TransactionSetup

__all__ = ["DatabasePools"]

MAX_BACKGROUND_TASKS = 8
"""How many tenants of one database are relayed, counted or prepared at once. This leaves connections for other work."""


class DatabasePools(Database):
    """The pools through which one `TenantDirectory` uses a database. The inherited ones are for transactions.

    Attributes:
        tenant_count: How many tenants share this database.
        background_slots: Limits the concurrent background work on this database.
    """

    def __init__(
        self, url: str | None, *, pool_size: int, setup: TransactionSetup, cache: KeepAlive | None = None
    ) -> None:
        super().__init__(url, pool_size=pool_size, setup=setup)
        self.tenant_count = 0
        self.background_slots = asyncio.Semaphore(max(1, min(MAX_BACKGROUND_TASKS, pool_size - 1)))

        self._idle_timer.keep_last_seconds = 0
        self._is_for_jobs = cache is not None
        self._keep_alive = cache or KeepAlive()
        if cache is None:
            self._stack.push_async_callback(self._keep_alive.aclose)

    async def engine(self) -> AsyncEngine:
        """Return the engine for background work. Raises the errors of `reliamq.database.open_engine`."""
        url = self._require_url()

        # On SQLite, a writer that waits for the lock would keep all readers from the shared connection
        if not self._is_for_jobs and (self._is_closed or url.startswith("sqlite")):
            return await self._own_engine()

        shared = await self._keep_alive.get(shared_engines.instance(url))
        shared.serve_tenants(self.tenant_count)
        return shared.engine
