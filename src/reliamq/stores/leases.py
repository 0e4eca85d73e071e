"""Opens the stores of leases and locks: at the URL in the setting `leases`, or otherwise in the database."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from reliamq.backends import open_leases
from reliamq.settings import Settings
from reliamq.spi import ConfigurationError, DistributedLock, Durability, IdempotencyStore, Leases

__all__ = ["check_place", "database_of", "open_lease_store", "open_locks"]


def database_of(settings: Settings, what: str) -> str:
    """Return the URL of the database.  Raises ConfigurationError if none is set.  what: the feature that needs it."""
    if settings.database is None:
        raise ConfigurationError(f"{what} needs a database; set RELIAMQ_DATABASE or 'database' in reliamq.toml")
    return settings.database


def check_place(settings: Settings, what: str) -> None:
    """Raise ConfigurationError if neither `leases` nor `database` is set.  what: the feature, for the error."""
    if settings.leases is None and settings.database is None:
        raise ConfigurationError(
            f"{what} needs a database, or a Redis: set RELIAMQ_DATABASE or RELIAMQ_LEASES, or 'database' or 'leases' "
            "in reliamq.toml"
        )


@asynccontextmanager
async def open_lease_store(settings: Settings) -> AsyncIterator[IdempotencyStore]:
    """Open the store that keeps the leases of `effects="lease"`.

    Raises BrokerUnavailable if the server at the URL `leases` cannot be reached, and DurabilityError if that server
    could lose leases.  If the leases are in the database, this does not connect to it yet.
    """
    remember = settings.worker.processed_window
    if settings.leases is not None:
        async with _leases(settings, settings.leases).idempotency_store(remember=remember) as store:
            yield store
    else:
        from reliamq.database import open_engine
        from reliamq.idempotency import SqlLeaseStore

        async with open_engine(database_of(settings, 'effects="lease"')) as engine:
            yield SqlLeaseStore(engine, remember=remember, tables=settings.tables)


@asynccontextmanager
async def open_locks(settings: Settings) -> AsyncIterator[DistributedLock | None]:
    """Open the store of locks.  Yields None if neither `leases` nor `database` is set."""
    if settings.leases is not None:
        async with _leases(settings, settings.leases).lock() as lock:
            yield lock
    elif settings.database is not None:
        from reliamq.database import open_engine
        from reliamq.idempotency import SqlLock

        async with open_engine(settings.database) as engine:
            yield SqlLock(engine, tables=settings.tables)
    else:
        yield None


def _leases(settings: Settings, url: str) -> Leases:
    # Without a setting, leases must be replicated, whatever the broker is (S3)
    required = Durability.REPLICATED if settings.durability is None else settings.durability
    return open_leases(url, settings.backends, durability=required)
