"""Opens transactions on the database of an open application, for the code that adds messages to the outbox."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from typing import TYPE_CHECKING

from reliamq.app.leases import database_of
from reliamq.app.tenants.listing import Tenants
from reliamq.settings import Settings

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession

__all__ = ["Sessions"]


class Sessions:
    """Keeps the engine for :meth:`reliamq.Reliamq.transaction`, which is made at its first use."""

    def __init__(self, settings: Settings, tenants: Tenants | None) -> None:
        self._settings, self._tenants, self._stack = settings, tenants, AsyncExitStack()
        self._engine: AsyncEngine | None = None

    @asynccontextmanager
    async def transaction(self, tenant: str | None) -> AsyncIterator[AsyncSession]:
        """See :meth:`reliamq.Reliamq.transaction`."""
        from sqlalchemy.ext.asyncio import AsyncSession

        from reliamq.database import open_engine

        if self._engine is None:  # to open an engine waits for nothing, so no second task can come between
            url = database_of(self._settings, "a transaction")
            self._engine = await self._stack.enter_async_context(open_engine(url))
        async with AsyncSession(self._engine, expire_on_commit=False) as session, session.begin():
            yield session

    async def aclose(self) -> None:
        """Close the connections."""
        await self._stack.aclose()
