"""aiosqlite connections that switch threads once per statement, and leak no thread on cancellation.

Plain aiosqlite switches to its thread to create a cursor, to execute, to fetch, and to close the cursor. Each switch
takes longer than most statements, and all other writers of the file wait in the meantime.

This module contains all of reliamq's uses of aiosqlite's private names:

- `_thread` and `_running`: aiosqlite has no public way to make its thread a daemon, or to wait for it to exit.
- `_conn`, `_cursor`, `_execute` and `aiosqlite.context`: they avoid the thread switches. Without them, a message takes
  about 25 % more CPU time from `outbox.add` through the relay to a transactional handler.
"""

from __future__ import annotations

import asyncio
import sqlite3
import weakref
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, cast

import aiosqlite
import anyio
from aiosqlite.context import contextmanager
from sqlalchemy import QueuePool
from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.database.connecting import driver_of
from reliamq.parts.closing import start_whole

__all__ = ["ConnectionThreads"]

PREFETCH_ROWS = 256
"""The number of rows that are fetched together with the statement. It is limited because a result may be streamed."""
CHECKIN_TIMEOUT_SECONDS = 2.0
"""How long disposing of an engine waits for its connection to return to the pool."""


class ConnectionThreads:
    """Opens the aiosqlite connections of one engine, and tracks their threads."""

    def __init__(self) -> None:
        self._connections: weakref.WeakSet[_Connection] = weakref.WeakSet()
        self._initializing: set[_Connection] = set()

    async def connect(self, *arguments: Any, **options: Any) -> aiosqlite.Connection:
        """Connect with the arguments of `sqlite3.connect`. If cancelled, finish connecting and then close."""
        connection = _Connection(partial(sqlite3.connect, *arguments, **{**options, "check_same_thread": False}))
        self._connections.add(connection)
        await start_whole(connection.open(), connection.close, "the database")
        self._initializing.add(connection)
        return connection

    def mark_initialized(self, connection: Any, _record: object) -> None:
        """Record that the pool now owns a connection. This must be the engine's last `connect` listener."""
        self._initializing.discard(driver_of(connection))

    async def dispose(self, engine: AsyncEngine) -> None:
        """Dispose of the engine and wait for its threads to exit, except for connections that are still in use."""
        # If a `with` block is cancelled on exit, a background task returns its connection, which only then is closed
        with anyio.move_on_after(CHECKIN_TIMEOUT_SECONDS):
            await _wait_while(lambda: self._connections and cast("QueuePool", engine.pool).checkedout())
        await engine.dispose()

        while self._initializing:  # SQLAlchemy 2.0 leaks a connection if it is cancelled during initialization
            if not (leaked := self._initializing.pop()).is_stopped:
                await leaked.close()

        # If SQLAlchemy is cancelled while closing a connection, a background task and the thread finish the job
        threads = [connection.thread for connection in self._connections if connection.is_stopped]
        await _wait_while(lambda: any(thread.is_alive() for thread in threads))


async def _wait_while(condition: Callable[[], object]) -> None:
    while condition():  # noqa: ASYNC110  # neither a pool nor a thread offers an awaitable event
        await asyncio.sleep(0.001)


class _Connection(aiosqlite.Connection):
    """A connection that switches threads only when SQLite has work to do."""

    def __init__(self, connect: Callable[[], sqlite3.Connection]) -> None:
        super().__init__(connect, PREFETCH_ROWS)
        self.thread: Any = getattr(self, "_thread", self)  # before aiosqlite 0.22, the connection itself is the thread
        self.thread.daemon = True
        self._is_dirty = False  # whether the thread has run anything since the last commit or rollback

    @property
    def is_stopped(self) -> bool:
        return not self._running

    async def open(self) -> None:
        await self

    @contextmanager
    async def cursor(self) -> aiosqlite.Cursor:
        return _Cursor(self, self._conn.cursor())  # creating a cursor does no I/O

    async def commit(self) -> None:
        await super().commit()
        self._is_dirty = False

    async def rollback(self) -> None:
        if self._is_dirty or self.in_transaction:  # SQLAlchemy rolls back after each transaction
            await super().rollback()
            self._is_dirty = False

    async def _execute(self, fn: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        self._is_dirty = True
        return await super()._execute(fn, *args, **kwargs)  # type: ignore[no-untyped-call]  # not annotated there


class _Cursor(aiosqlite.Cursor):
    """A cursor that prefetches the first rows when it executes a statement."""

    def __init__(self, connection: aiosqlite.Connection, cursor: sqlite3.Cursor) -> None:
        super().__init__(connection, cursor)
        self._prefetched: list[Any] = []
        self._is_finished = True  # SQLite has no more rows, and has reset the statement

    async def execute(self, sql: str, parameters: Iterable[Any] | None = None) -> aiosqlite.Cursor:
        self._prefetched = []
        self._is_finished = False

        first_rows = partial(self._first_rows, sql, () if parameters is None else parameters)
        self._prefetched = await self._execute(first_rows)  # type: ignore[no-untyped-call]  # not annotated there
        self._is_finished = len(self._prefetched) < PREFETCH_ROWS
        return self

    async def executemany(self, sql: str, parameters: Iterable[Iterable[Any]]) -> aiosqlite.Cursor:
        # The cursor holds this statement until it is closed. Until then, even a closed connection keeps its locks
        self._prefetched = []
        self._is_finished = False
        return await super().executemany(sql, parameters)

    def _first_rows(self, sql: str, parameters: Any) -> list[Any]:
        return self._cursor.execute(sql, parameters).fetchmany(PREFETCH_ROWS)

    async def fetchone(self) -> Any:
        return next(iter(await self.fetchmany(1)), None)

    async def fetchmany(self, size: int | None = None) -> list[Any]:
        size = self.arraysize if size is None else size
        if len(self._prefetched) < size and not self._is_finished:
            self._prefetched += await super().fetchmany(size - len(self._prefetched))
        rows = self._prefetched[:size]
        self._prefetched = self._prefetched[size:]
        return rows

    async def fetchall(self) -> list[Any]:
        if not self._is_finished:
            self._prefetched += await super().fetchall()
        rows = self._prefetched
        self._prefetched = []
        self._is_finished = True
        return rows

    async def close(self) -> None:
        self._prefetched = []
        if not self._is_finished:
            await super().close()
