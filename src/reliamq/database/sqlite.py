"""Sets up SQLite so that writers wait for one another instead of failing, and so that commits reach the disk."""

from __future__ import annotations

import sqlite3
import time
from typing import Any

from sqlalchemy import Connection, Engine, event

from reliamq.database.faults import is_busy
from reliamq.database.turns import BEGIN_WRITING, QueueingConnection

__all__ = ["BUSY_SECONDS", "READING", "REPEATED", "wait_for_writers"]

BUSY_SECONDS = 60.0
"""A statement that has waited for another writer for this time fails."""
TURN_SECONDS = 0.02
"""After this time a waiting writer begins to wait anew.  Otherwise a new writer would always be faster, because SQLite
lets a waiting one look less and less often whether it may write, down to ten times a second.
"""
READING = "reliamq_reading"
"""The execution option of a connection that only reads: on SQLite it takes no write lock."""
REPEATED = "reliamq_repeated"
"""An execution option for changes that are made again if a power cut undoes them: SQLite does not wait for the disk."""


def wait_for_writers(engine: Engine) -> None:
    """Make a SQLite engine wait up to a minute for other writers, before it fails with "database is locked".

    It also makes each commit wait until its data is on the disk.  Every transaction begins with `BEGIN IMMEDIATE`,
    because a transaction that reads first and writes later would fail at once if another process wrote in between.
    The options `READING` and `REPEATED` of a connection make exceptions.
    If several processes write to one file, call this for your own engine too (`async_engine.sync_engine`).
    """

    @event.listens_for(engine, "do_connect", insert=True)
    def connecting(dialect: Any, _record: Any, _arguments: Any, options: dict[str, Any]) -> None:
        if dialect.driver in ("pysqlite", "aiosqlite"):
            options.setdefault("factory", QueueingConnection)

    @event.listens_for(engine, "connect", insert=True)  # before the dialect's own, which may be cancelled already
    def opened(connection: Any, _: Any) -> None:
        _stop_once(getattr(connection, "driver_connection", None))

    @event.listens_for(engine, "connect")
    def connect(connection: Any, _: Any) -> None:
        connection.isolation_level = None  # the driver must not begin transactions by itself
        cursor = connection.cursor()
        cursor.execute(f"PRAGMA busy_timeout = {int(BUSY_SECONDS * 1000)}")
        cursor.execute("PRAGMA journal_mode = WAL")
        cursor.execute("PRAGMA synchronous = FULL")
        cursor.close()

    @event.listens_for(engine, "begin")
    def begin(connection: Any) -> None:
        options = connection.get_execution_options()
        if options.get(READING, False):
            _set(connection, "busy_timeout", f"{BUSY_SECONDS * 1000:.0f}")
            connection.exec_driver_sql("BEGIN")
            return
        _set(connection, "synchronous", "NORMAL" if options.get(REPEATED, False) else "FULL")
        _begin_writing(connection)


def _begin_writing(connection: Connection) -> None:
    """Begin a transaction as soon as no other connection writes."""
    _set(connection, "busy_timeout", f"{TURN_SECONDS * 1000:.0f}")
    gives_up = time.monotonic() + BUSY_SECONDS
    while time.monotonic() < gives_up:
        try:
            _execute_plainly(connection, BEGIN_WRITING)
            return
        except sqlite3.OperationalError as error:
            if not is_busy(error):
                break
    connection.exec_driver_sql(BEGIN_WRITING)  # which tells the failure in SQLAlchemy's words


def _execute_plainly(connection: Connection, statement: str) -> None:
    """Execute a statement by the driver's connection itself.  Raises the errors of the driver."""
    plain: Any = connection.connection.dbapi_connection
    if connection.dialect.is_async:
        plain.run_async(lambda driver: driver.execute(statement))
    else:
        plain.execute(statement)


def _set(connection: Connection, pragma: str, value: str) -> None:
    """Set a pragma of a connection, if it has another value."""
    name = f"reliamq_{pragma}"
    # For aiosqlite each statement costs a change of threads
    if connection.info.get(name) != value:
        connection.exec_driver_sql(f"PRAGMA {pragma} = {value}")
        connection.info[name] = value


def _stop_once(connection: Any) -> None:
    """Make sure that an aiosqlite connection stops its thread only once."""
    stop = getattr(connection, "stop", None)
    if stop is None:
        return

    # An anyio scope can cancel a task again while SQLAlchemy closes its connection.  SQLAlchemy then stops the thread,
    # and closing would stop it a second time.  That would wait for ever for a thread that is gone, and the process
    # could not end (aiosqlite 0.22; https://github.com/wapiti-scanner/wapiti/issues/802)
    def once() -> Any:
        connection.stop = lambda: None
        return stop()

    connection.stop = once
