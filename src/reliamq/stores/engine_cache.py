"""Keeps the engines of maintenance jobs open between their runs. SQLAlchemy is imported on first use."""

from __future__ import annotations

import time
from contextlib import AsyncExitStack
from dataclasses import dataclass
from typing import TYPE_CHECKING

from reliamq.runtime.tasks import gather_all

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncEngine

__all__ = ["EngineCache"]

IDLE_CONNECTION_SECONDS = 150.0
"""Longer than the interval of the jobs that every worker and relay runs, so that their connection stays open."""
IDLE_ENGINE_SECONDS = 3600.0


@dataclass(slots=True)
class _Entry:
    engine: AsyncEngine
    stack: AsyncExitStack
    requested_at: float = 0.0


class EngineCache:
    """One engine for each database URL, in one event loop."""

    def __init__(self) -> None:
        self._entries: dict[str, _Entry] = {}

    async def get(self, url: str) -> AsyncEngine:
        """Return the engine of a database. Raises the errors of `reliamq.database.open_engine`."""
        from reliamq.database.shared_engines import share_engine

        if url not in self._entries:
            stack = AsyncExitStack()
            shared = await stack.enter_async_context(share_engine(url))
            self._entries[url] = _Entry(shared.engine, stack)

        entry = self._entries[url]
        entry.requested_at = time.monotonic()
        return entry.engine

    async def close_idle(self) -> None:
        """Close the connections that a slow query has made necessary, and the engines of former tenants."""
        cutoff = time.monotonic() - IDLE_ENGINE_SECONDS
        await self._close([url for url, entry in self._entries.items() if entry.requested_at < cutoff])

        for url in list(self._entries):
            from reliamq.database.shared_engines import close_idle_connections

            await close_idle_connections(url, IDLE_CONNECTION_SECONDS)

    async def aclose(self) -> None:
        """Close all engines."""
        await self._close(list(self._entries))

    async def _close(self, urls: list[str]) -> None:
        await gather_all([self._entries.pop(url).stack.aclose() for url in urls])
