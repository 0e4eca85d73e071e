"""Opens the store in which workers reserve calls of rate-limited handlers."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

from reliamq.consuming.rate_limiter import RateLimitStore
from reliamq.handlers import Handler
from reliamq.runtime.clock import Clock
from reliamq.settings import Settings
from reliamq.stores.contract import require_database

__all__ = ["check_rate_limits", "open_rate_limit_store"]


def check_rate_limits(settings: Settings, handlers: Sequence[Handler]) -> None:
    """Raise ConfigurationError if a handler has a rate limit, but the workers have no shared database to enforce it."""
    for handler in handlers:
        if handler.rate is not None:
            require_database(settings, f"the rate of handler {handler.name}")


@asynccontextmanager
async def open_rate_limit_store(
    settings: Settings, handlers: Sequence[Handler], clock: Clock
) -> AsyncIterator[RateLimitStore | None]:
    """Open the store, or yield None if no handler has a rate limit. Raises NotPermitted if it is not writable."""
    if all(handler.rate is None for handler in handlers):
        yield None
        return

    from reliamq.database.pools import open_shrinking_engine
    from reliamq.database.safeguards.idle_transactions import end_idle_transactions
    from reliamq.stores.lock_table.rate_limits import SqlRateLimitStore

    # A separate engine, because handlers' transactions may hold every connection of theirs
    async with open_shrinking_engine(require_database(settings, "a rate limit")) as engine:
        end_idle_transactions(engine)
        store = SqlRateLimitStore(engine, clock, settings.tables)
        await store.check_permissions()
        yield store
