"""Opens the timetable, in which workers reserve the calls of handlers that have a rate."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

from reliamq.consuming.rate_limiter import RateLimitStore
from reliamq.handlers import Handler
from reliamq.runtime.clock import Clock
from reliamq.settings import Settings
from reliamq.spi import ConfigurationError
from reliamq.stores.leases import database_of

__all__ = ["check_rates", "open_rate_limit_store"]


def check_rates(settings: Settings, handlers: Sequence[Handler], *, has_tenants: bool) -> None:
    """Raise ConfigurationError if a handler has a rate, and the workers have no database in common to keep it in."""
    for name in (handler.name for handler in handlers if handler.rate is not None):
        if has_tenants:
            raise ConfigurationError(
                f"handler {name} has a rate, which needs one table for all messages, but each tenant has its own "
                "tables; leave out rate=, and limit the calls with concurrency="
            )
        database_of(settings, f"the rate of handler {name}")


@asynccontextmanager
async def open_rate_limit_store(
    settings: Settings, handlers: Sequence[Handler], clock: Clock
) -> AsyncIterator[RateLimitStore | None]:
    """Open the timetable.  Yields None if no handler has a rate.  Raises NotPermitted if it cannot be written."""
    if all(handler.rate is None for handler in handlers):
        yield None
        return
    from reliamq.database import open_engine
    from reliamq.stores.rate_rows import SqlRateLimitStore

    # An engine of its own, because the transactions of handlers may have all connections of theirs
    async with open_engine(database_of(settings, "a rate")) as engine:
        timetable = SqlRateLimitStore(engine, clock, settings.tables)
        await timetable.check()
        yield timetable
