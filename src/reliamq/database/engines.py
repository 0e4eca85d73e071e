"""Creates SQLAlchemy engines for the application's database, with driver selection and detection of lost servers."""

from __future__ import annotations

import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager
from typing import Any

import sqlalchemy.ext.asyncio
from sqlalchemy import Engine, event
from sqlalchemy.ext.asyncio import AsyncEngine
from sqlalchemy.pool import ConnectionPoolEntry

from reliamq.database.asyncpg_commits import note_asyncpg_errors
from reliamq.database.connecting.servers import configure_connect, detect_lost_servers
from reliamq.database.inserts.direct import allow_direct_inserts
from reliamq.database.safeguards.pinging import set_ping_policy
from reliamq.database.safeguards.replication import check_every_commit
from reliamq.database.safeguards.stale_plans import expire_after_migrations
from reliamq.database.sqlalchemy_internals import wrap_isolation_errors
from reliamq.database.sqlite.configuration import BUSY_SECONDS, wait_for_writers
from reliamq.database.sqlite.threaded import ConnectionThreads
from reliamq.database.urls import read_url
from reliamq.parts.closing import close_in_time
from reliamq.runtime.requirements import warn_about_versions
from reliamq.spi import MissingExtra
from reliamq.spi.arguments import check_whole_number

__all__ = ["open_background_engine", "open_engine", "open_sync_engine"]

DEFAULT_POOL_SIZE = 15
"""The maximum number of server connections per engine."""
MAX_IDLE_CONNECTIONS = 5
_EXTRAS = {"postgresql": "postgres", "mysql": "mysql", "mariadb": "mysql"}
"""The reliamq extra that installs the drivers for each database."""
_DRIVER_PACKAGES = {"psycopg": "psycopg[binary]", "asyncpg": "asyncpg"}
"""Installed by name, because the extra `postgres` has both."""
_SERVER_SETUP = (
    detect_lost_servers,
    set_ping_policy,
    check_every_commit,
    note_asyncpg_errors,
    wrap_isolation_errors,
    expire_after_migrations,
    allow_direct_inserts,
)


@asynccontextmanager
async def open_engine(
    url: str, *, stays_busy: bool = False, pool_size: int = DEFAULT_POOL_SIZE
) -> AsyncIterator[AsyncEngine]:
    """Open an async engine, and dispose of it on exit.

    Args:
        url: A SQLAlchemy URL. If it names no driver, or a synchronous one, an async driver is selected.
        stays_busy: Keep all connections open when idle, instead of five. Under constant load from many tasks, the
            overflow connections would otherwise be closed and reopened repeatedly.
        pool_size: The maximum number of server connections. A SQLite file always uses one.

    Yields:
        The engine.

    Raises:
        ConfigurationError: The URL is invalid.
        MissingExtra: The driver is not installed.
    """
    async with _open(url, stays_busy, pool_size, sqlite_pool_size=1) as engine:
        yield engine


def open_background_engine(url: str) -> AbstractAsyncContextManager[AsyncEngine]:
    """Like `open_engine`, but SQLite gets several connections too, so that a waiting writer blocks no reader."""
    return _open(url, stays_busy=True, pool_size=DEFAULT_POOL_SIZE, sqlite_pool_size=DEFAULT_POOL_SIZE)


@asynccontextmanager
async def _open(url: str, stays_busy: bool, pool_size: int, sqlite_pool_size: int) -> AsyncIterator[AsyncEngine]:
    threads = ConnectionThreads()
    sqlite_options = {"pool_size": sqlite_pool_size, "connect_args": {"async_creator_fn": threads.connect}}
    engine = _create(url, sqlite_options, stays_busy, pool_size, is_async=True)
    event.listen(engine.sync_engine, "connect", threads.mark_initialized)
    is_closed = _close_late_connections(engine.sync_engine)
    try:
        yield engine
    finally:  # with a timeout, because asyncpg would wait forever for a frozen server
        is_closed.set()
        await close_in_time(threads.dispose(engine), "the database")


@contextmanager
def open_sync_engine(url: str, *, stays_busy: bool = False, pool_size: int = DEFAULT_POOL_SIZE) -> Iterator[Engine]:
    """Open an engine with a synchronous driver, and dispose of it on exit. See `open_engine` for the arguments."""
    engine = _create(url, {"pool_size": 1}, stays_busy, pool_size, is_async=False)
    is_closed = _close_late_connections(engine)
    try:
        yield engine
    finally:
        is_closed.set()
        engine.dispose()


def _close_late_connections(engine: Engine) -> threading.Event:
    """Return an event. Once it is set, connections that are returned to the engine's pool are closed."""
    # `dispose` closes only idle connections. A thread that outlives its attempt, or the relay of a tenant that was
    # removed, returns its connection later
    is_closed = threading.Event()

    @event.listens_for(engine, "checkin")
    def close(_connection: object, record: ConnectionPoolEntry) -> None:
        if is_closed.is_set():
            record.close()

    return is_closed


def _create(text: str, sqlite_options: dict[str, Any], stays_busy: bool, pool_size: int, *, is_async: bool) -> Any:
    """Create an engine. `sqlite_options` are its arguments for a SQLite file."""
    check_whole_number("pool_size", pool_size, least=1)
    url = read_url(text, is_async=is_async)
    driver = url.get_driver_name().removesuffix("_async")
    if (extra := _EXTRAS.get(url.get_backend_name())) is not None:
        warn_about_versions(extra, driver)

    # An instrumentation may have replaced these functions since this module was imported
    factory: Any = sqlalchemy.ext.asyncio.create_async_engine if is_async else sqlalchemy.create_engine
    try:
        if url.get_backend_name() != "sqlite":
            idle = pool_size if stays_busy else min(MAX_IDLE_CONNECTIONS, pool_size)
            # LIFO, because the most recently used connection has its statements prepared
            engine = factory(url, pool_pre_ping=True, pool_use_lifo=True, pool_size=idle, max_overflow=pool_size - idle)
            configure_connect(getattr(engine, "sync_engine", engine), text)
            for configure in _SERVER_SETUP:
                configure(getattr(engine, "sync_engine", engine))
            return engine

        if url.database in (None, "", ":memory:"):
            engine = factory(url)
        else:
            # SQLite allows only one writer anyway. With a single connection, other transactions wait in the pool,
            # which wakes them immediately, whereas SQLite's busy handler sleeps and polls.
            engine = factory(url, max_overflow=0, pool_timeout=BUSY_SECONDS, **sqlite_options)
        wait_for_writers(getattr(engine, "sync_engine", engine))
        return engine
    except ModuleNotFoundError as error:
        package = _DRIVER_PACKAGES.get(driver, f"reliamq[{extra or 'all'}]")
        raise MissingExtra(url.get_backend_name(), error.name or "", f"pip install '{package}'") from error
