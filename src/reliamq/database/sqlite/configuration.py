"""Configures SQLite so that concurrent writers wait instead of failing, and commits are durable."""

from __future__ import annotations

import sqlite3
import time
from contextvars import ContextVar
from pathlib import Path
from typing import Any

from sqlalchemy import URL, Connection, Engine, event
from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.database.faults import is_busy
from reliamq.database.sqlite.write_queue import BEGIN_WRITING, QueueingConnection

__all__ = [
    "BUSY_SECONDS",
    "OWN_STATEMENT",
    "READING",
    "REPEATED",
    "handler_connection",
    "is_in_memory",
    "missing_file",
    "wait_for_writers",
]

BUSY_SECONDS = 60.0
"""A statement fails after waiting this long for another writer."""
RETRY_SECONDS = 0.02
"""A waiting writer restarts its wait after this long.

SQLite's busy handler backs off to ten polls per second, so a newly arrived writer would otherwise always win.
"""
OWN_STATEMENT = "/* reliamq */"
"""Ends a statement of reliamq that changes the session on purpose."""
READING = "reliamq_reading"
"""The execution option for read-only connections. On SQLite, they take no write lock."""
REPEATED = "reliamq_repeated"
"""The execution option for changes that are redone if a power failure loses them. SQLite skips the fsync for them."""

handler_connection: ContextVar[Connection | None] = ContextVar("reliamq.handler_connection", default=None)
"""The current handler's connection on the application's engine. That engine's other connections can only read."""


def is_in_memory(url: URL) -> bool:
    """Return whether a URL names a SQLite database that is lost when its connection closes."""
    if url.get_backend_name() != "sqlite":
        return False
    return not url.database or ":memory:" in url.database or url.query.get("mode") == "memory"


def wait_for_writers(engine: Engine) -> None:
    """Make a SQLite engine wait up to a minute for other writers before it fails with "database is locked".

    Commits are also flushed to disk. Every transaction starts with `BEGIN IMMEDIATE`, because a transaction that reads
    first and writes later would fail immediately if another process wrote in between. The execution options `READING`
    and `REPEATED` opt out of the write lock and of the flush, respectively.

    If several processes write to one file, call this for your own engine too.

    Args:
        engine: A SQLite engine. For an async engine, pass its `sync_engine`.
    """

    @event.listens_for(engine, "do_connect", insert=True)
    def set_factory(dialect: Any, _record: Any, _arguments: Any, options: dict[str, Any]) -> None:
        if dialect.driver in ("pysqlite", "aiosqlite"):
            options.setdefault("factory", QueueingConnection)

    @event.listens_for(engine, "connect", insert=True)  # before the dialect's listener, which can be cancelled
    def guard_stop(connection: Any, _: Any) -> None:
        _stop_once(getattr(connection, "driver_connection", None))

    @event.listens_for(engine, "connect")
    def set_pragmas(connection: Any, _: Any) -> None:
        connection.isolation_level = None  # the driver must not begin transactions by itself
        cursor = connection.cursor()
        cursor.execute(f"PRAGMA busy_timeout = {int(BUSY_SECONDS * 1000)}")
        _enable_wal(cursor)
        cursor.execute("PRAGMA synchronous = FULL")
        cursor.close()

    @event.listens_for(engine, "begin")
    def begin(connection: Any) -> None:
        options = connection.get_execution_options()
        if options.get(READING, False) or _would_wait_for_own_handler(connection):
            _set_pragma(connection, "busy_timeout", f"{BUSY_SECONDS * 1000:.0f}")
            connection.exec_driver_sql("BEGIN")
            return
        _set_pragma(connection, "synchronous", "NORMAL" if options.get(REPEATED, False) else "FULL")
        _begin_writing(connection)


def _would_wait_for_own_handler(connection: Connection) -> bool:
    holder = handler_connection.get()
    return holder is not None and holder.dialect is connection.dialect and holder.in_transaction()


def _enable_wal(cursor: Any) -> None:
    """Switch a new file to WAL mode. That upgrades a read lock, for which SQLite ignores the busy timeout."""
    deadline = time.monotonic() + BUSY_SECONDS
    while True:
        try:
            cursor.execute("PRAGMA journal_mode = WAL")
            return
        except sqlite3.OperationalError as error:
            if not is_busy(error) or time.monotonic() > deadline:
                raise
        time.sleep(0.001)  # briefly, because this may be the thread of an event loop


def _begin_writing(connection: Connection) -> None:
    """Begin a transaction as soon as the write lock is available."""
    _set_pragma(connection, "busy_timeout", f"{RETRY_SECONDS * 1000:.0f}")

    deadline = time.monotonic() + BUSY_SECONDS
    while time.monotonic() < deadline:
        try:
            _execute_on_driver(connection, BEGIN_WRITING)
            return
        except sqlite3.OperationalError as error:
            if not is_busy(error):
                break

    connection.exec_driver_sql(BEGIN_WRITING)  # a last attempt, which raises the failure as a SQLAlchemy error


def _execute_on_driver(connection: Connection, statement: str) -> None:
    """Execute a statement directly on the driver connection. Driver errors propagate."""
    plain: Any = connection.connection.dbapi_connection
    if connection.dialect.is_async:
        plain.run_async(lambda driver: driver.execute(statement))
    else:
        plain.execute(statement)


def _set_pragma(connection: Connection, pragma: str, value: str) -> None:
    """Set a pragma unless the connection already has this value."""
    name = f"reliamq_{pragma}"
    # With aiosqlite, each statement costs a thread switch
    if connection.info.get(name) != value:
        connection.exec_driver_sql(f"PRAGMA {pragma} = {value} {OWN_STATEMENT}")
        connection.info[name] = value


def _stop_once(connection: Any) -> None:
    """Make sure that an aiosqlite connection stops its thread only once."""
    stop = getattr(connection, "stop", None)
    if stop is None:
        return

    # An anyio scope can cancel a task again while SQLAlchemy closes its connection. SQLAlchemy then stops the thread,
    # and closing would stop it a second time. That would wait forever for a thread that has exited, and the process
    # could not exit (aiosqlite 0.22; https://github.com/wapiti-scanner/wapiti/issues/802)
    # A subclass would not reach the connections of the user's own engines.
    def once() -> Any:
        connection.stop = lambda: None
        return stop()

    connection.stop = once


def missing_file(engine: AsyncEngine) -> Path | None:
    """Return the path of a SQLite database file that does not exist, or None for any other database."""
    name = engine.url.database
    if engine.dialect.name != "sqlite" or not name or name == ":memory:" or name.startswith("file:"):
        return None
    path = Path(name).absolute()
    return None if path.exists() else path
