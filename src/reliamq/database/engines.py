"""Opens SQLAlchemy engines for the user's database: chooses the right driver, and notices lost connections."""

from __future__ import annotations

import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import Any

from sqlalchemy import Engine, create_engine, event
from sqlalchemy.ext.asyncio import AsyncEngine, create_async_engine
from sqlalchemy.pool import ConnectionPoolEntry

from reliamq.database.connecting import connect_clearly, leave_lost_servers
from reliamq.database.pinging import ping_briefly, ping_sparingly
from reliamq.database.replication import check_every_commit
from reliamq.database.sqlite import BUSY_SECONDS, wait_for_writers
from reliamq.database.threaded import Threads
from reliamq.database.urls import read_url
from reliamq.parts.closing import close_in_time
from reliamq.spi import MissingExtra
from reliamq.spi.arguments import check_whole_number

__all__ = ["open_engine", "open_sync_engine"]

CONNECTIONS, KEPT = 15, 5
"""How many connections to a server an engine has at most, and how many of them it keeps while nobody uses them."""
_EXTRAS = {"postgresql": "postgres", "mysql": "mysql", "mariadb": "mysql"}
"""The extra of reliamq that brings the drivers of a database."""


@asynccontextmanager
async def open_engine(
    url: str, *, stays_busy: bool = False, pool_size: int = CONNECTIONS
) -> AsyncIterator[AsyncEngine]:
    """Open an async engine for the URL and dispose of it at the end.

    If the URL names no driver, or a synchronous driver, an async driver is chosen.
    stays_busy: keep all connections once they are open, instead of five.  Many tasks that use an engine all the time
        would close and open the others again and again.
    pool_size: the most connections to a server.  A SQLite file always has one.
    Raises ConfigurationError if the URL cannot be right, and MissingExtra if its driver is not installed.
    """
    threads = Threads()
    for_files = {"async_creator_fn": threads.connect}
    engine = _create(create_async_engine, url, for_files, stays_busy, pool_size)
    event.listen(engine.sync_engine, "connect", threads.note_set_up)
    is_closed = _close_late_connections(engine.sync_engine)
    try:
        yield engine
    finally:  # asyncpg would wait for ever for a server that froze
        is_closed.set()
        await close_in_time(threads.dispose_of(engine), "the database")


@contextmanager
def open_sync_engine(url: str, *, stays_busy: bool = False, pool_size: int = CONNECTIONS) -> Iterator[Engine]:
    """Open an engine with a synchronous driver and dispose of it at the end.  The rest is as for `open_engine`."""
    engine = _create(create_engine, url, {}, stays_busy, pool_size)
    is_closed = _close_late_connections(engine)
    try:
        yield engine
    finally:
        is_closed.set()
        engine.dispose()


def _close_late_connections(engine: Engine) -> threading.Event:
    """Return an event.  Once it is set, connections that are returned to the engine's pool are closed."""
    # `dispose` closes only idle connections.  A thread that outlives its attempt, or the relay of a tenant that was
    # removed, returns its connection later, to a pool that nothing would close again.
    is_closed = threading.Event()

    @event.listens_for(engine, "checkin")
    def close(_connection: object, record: ConnectionPoolEntry) -> None:
        if is_closed.is_set():
            record.close()

    return is_closed


def _create(make: Any, text: str, for_files: dict[str, Any], stays_busy: bool, pool_size: int) -> Any:
    """Return an engine.  for_files: the arguments with which it connects if the database is a SQLite file."""
    check_whole_number("pool_size", pool_size, least=1)
    url = read_url(text, is_async=make is create_async_engine)
    try:
        if url.get_backend_name() != "sqlite":
            kept = pool_size if stays_busy else min(KEPT, pool_size)
            # The connection that came back last goes out first: it needs no test, and has its statements prepared
            engine = make(url, pool_pre_ping=True, pool_use_lifo=True, pool_size=kept, max_overflow=pool_size - kept)
            connect_clearly(getattr(engine, "sync_engine", engine), text)
            for configure in (leave_lost_servers, ping_briefly, ping_sparingly, check_every_commit):
                configure(getattr(engine, "sync_engine", engine))
            return engine
        if url.database in (None, "", ":memory:"):
            engine = make(url)
        else:
            # SQLite lets one transaction write at a time anyway.  With one connection the others wait in the pool,
            # which wakes them at once, while a transaction that waits in SQLite sleeps and looks again.
            engine = make(url, pool_size=1, max_overflow=0, pool_timeout=BUSY_SECONDS, connect_args=for_files)
        wait_for_writers(getattr(engine, "sync_engine", engine))
        return engine
    except ModuleNotFoundError as error:
        extra = _EXTRAS.get(url.get_backend_name(), "all")
        raise MissingExtra(url.get_backend_name(), error.name or "", f"pip install 'reliamq[{extra}]'") from error
