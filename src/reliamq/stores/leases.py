"""Opens the stores for leases and locks: on the server in the setting `leases`, or else in the database."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from datetime import timedelta

from reliamq.backends import open_leases
from reliamq.settings import Settings
from reliamq.spi import ConfigurationError, DistributedLock, Durability, Finding, IdempotencyStore, Leases
from reliamq.spi.arguments import check_time, need
from reliamq.stores.contract import require_database

__all__ = [
    "DEFAULT_LOCK_LEASE",
    "check_lock_arguments",
    "lease_server",
    "lease_statements",
    "open_lease_store",
    "open_locks",
    "require_lease_store",
]

DEFAULT_LOCK_LEASE = timedelta(seconds=30)
MAX_LOCK_NAME_LENGTH = 255  # the column's width


def require_lease_store(settings: Settings, feature: str) -> None:
    """Raise a ConfigurationError that names `feature` if neither `leases` nor `database` is set."""
    if settings.leases is None and settings.database is None:
        raise ConfigurationError(
            f"{feature} needs a database, or a Redis: set RELIAMQ_DATABASE or RELIAMQ_LEASES, or 'database' or "
            "'leases' in reliamq.toml"
        )


def check_lock_arguments(name: str, lease: timedelta, wait: timedelta) -> None:
    """Raise ConfigurationError if an argument of `reliamq.Reliamq.lock` is invalid."""
    is_valid = isinstance(name, str) and name.isprintable() and 0 < len(name) <= MAX_LOCK_NAME_LENGTH
    need(is_valid, "lock: name", f"1 to {MAX_LOCK_NAME_LENGTH} printable characters", name)
    check_time(f"lock '{name}': lease", lease)
    check_time(f"lock '{name}': wait", wait, may_be_zero=True)


@asynccontextmanager
async def open_lease_store(settings: Settings) -> AsyncIterator[IdempotencyStore]:
    """Open the store for the leases of `effects="lease"`. A store in the database connects on first use.

    Raises:
        BrokerUnavailable: The server in `leases` is unreachable.
        DurabilityError: That server could lose leases.
    """
    remember = settings.worker.processed_window

    if settings.leases is not None:
        async with lease_server(settings, settings.leases).idempotency_store(remember=remember) as store:
            yield store
    else:
        from reliamq.stores.database_leases import open_database_leases

        async with open_database_leases(require_database(settings, 'effects="lease"'), settings) as store:
            yield store


@asynccontextmanager
async def open_locks(settings: Settings) -> AsyncIterator[DistributedLock | None]:
    """Open the lock store, or yield None if neither `leases` nor `database` is set."""
    if settings.leases is not None:
        async with lease_server(settings, settings.leases).lock() as lock:
            yield lock
    elif settings.database is not None:
        from reliamq.database.pools import open_shrinking_engine
        from reliamq.database.safeguards.idle_transactions import end_idle_transactions
        from reliamq.database.safeguards.planner import always_use_indexes
        from reliamq.stores.lock_table.locks import SqlLock

        async with open_shrinking_engine(settings.database) as engine:
            end_idle_transactions(engine)
            always_use_indexes(engine)
            yield SqlLock(engine, tables=settings.tables)
    else:
        yield None


def lease_statements(settings: Settings) -> Sequence[Finding]:
    """Return what the operator has stated about the server in `leases`, without connecting to it."""
    if settings.leases is None:
        return ()
    return getattr(lease_server(settings, settings.leases), "statements", ())  # not part of the SPI


def lease_server(settings: Settings, url: str) -> Leases:
    """Return the server at the URL in the setting `leases`, without connecting."""
    # By default, leases must be replicated, regardless of the broker's durability (S3)
    required = Durability.REPLICATED if settings.durability is None else settings.durability
    return open_leases(url, settings.backends, durability=required)
