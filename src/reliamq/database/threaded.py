"""Connects to SQLite with aiosqlite so that a statement changes threads once, and a cancellation leaves no thread.

By itself aiosqlite goes to its thread to make a cursor, to execute, to fetch, and to close the cursor.  Each change of
threads takes longer than most statements do, and meanwhile all other writers of the file wait.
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

__all__ = ["Threads"]

ROWS_AHEAD = 256
"""The rows that are fetched together with the statement.  There is a limit, because a result may be streamed."""
RETURN_SECONDS = 2.0
"""An engine that is disposed of waits so long for its connection to come back."""


class Threads:
    """Makes the connections of one engine, each with its thread."""

    def __init__(self) -> None:
        self._connections: weakref.WeakSet[_Connection] = weakref.WeakSet()
        self._not_set_up: set[_Connection] = set()

    async def connect(self, *arguments: Any, **options: Any) -> aiosqlite.Connection:
        """Take the arguments of `sqlite3.connect`, and connect.  Cancelled: the connection is made and closed."""
        connection = _Connection(partial(sqlite3.connect, *arguments, **{**options, "check_same_thread": False}))
        self._connections.add(connection)
        await start_whole(connection.open(), connection.close, "the database")
        self._not_set_up.add(connection)
        return connection

    def note_set_up(self, connection: Any, _record: object) -> None:
        """Leave a connection to the pool.  This is the last listener of the engine's event `connect`."""
        self._not_set_up.discard(driver_of(connection))

    async def dispose_of(self, engine: AsyncEngine) -> None:
        """Dispose of the engine, and wait for the end of its threads, except those of connections that stay in use."""
        # A block that is cancelled at its end leaves it to a task to return the connection, which only then is closed
        with anyio.move_on_after(RETURN_SECONDS):
            await _wait_while(lambda: self._connections and cast("QueuePool", engine.pool).checkedout())
        await engine.dispose()
        while self._not_set_up:  # SQLAlchemy 2.0 forgets a connection if it is cancelled while it sets it up
            if not (forgotten := self._not_set_up.pop()).is_stopped:
                await forgotten.close()
        # If SQLAlchemy is cancelled while it closes a connection, it leaves the rest to a task and to the thread
        threads = [one.thread for one in self._connections if one.is_stopped]
        await _wait_while(lambda: any(thread.is_alive() for thread in threads))


async def _wait_while(condition: Callable[[], object]) -> None:
    while condition():  # noqa: ASYNC110  # neither a pool nor a thread has an event for the event loop
        await asyncio.sleep(0.001)


class _Connection(aiosqlite.Connection):
    """A connection that changes threads only for work of SQLite itself."""

    def __init__(self, connect: Callable[[], sqlite3.Connection]) -> None:
        super().__init__(connect, ROWS_AHEAD)
        self.thread: Any = getattr(self, "_thread", self)  # before aiosqlite 0.22, the connection itself is the thread
        self.thread.daemon = True
        self._has_worked = False  # since the last commit or rollback

    @property
    def is_stopped(self) -> bool:
        return not self._running

    async def open(self) -> None:
        await self

    @contextmanager
    async def cursor(self) -> aiosqlite.Cursor:
        return _Cursor(self, self._conn.cursor())  # which touches no file

    async def commit(self) -> None:
        await super().commit()
        self._has_worked = False

    async def rollback(self) -> None:
        if self._has_worked or self.in_transaction:  # SQLAlchemy rolls back after each transaction
            await super().rollback()
            self._has_worked = False

    async def _execute(self, fn: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        self._has_worked = True
        return await super()._execute(fn, *args, **kwargs)  # type: ignore[no-untyped-call]  # not annotated there


class _Cursor(aiosqlite.Cursor):
    """A cursor that fetches the first rows when it executes a statement."""

    def __init__(self, connection: aiosqlite.Connection, cursor: sqlite3.Cursor) -> None:
        super().__init__(connection, cursor)
        self._ahead: list[Any] = []
        self._is_finished = True  # SQLite has no more rows, and has ended the statement

    async def execute(self, sql: str, parameters: Iterable[Any] | None = None) -> aiosqlite.Cursor:
        self._ahead, self._is_finished = [], False
        first_rows = partial(self._first_rows, sql, () if parameters is None else parameters)
        self._ahead = await self._execute(first_rows)  # type: ignore[no-untyped-call]  # not annotated there
        self._is_finished = len(self._ahead) < ROWS_AHEAD
        return self

    async def executemany(self, sql: str, parameters: Iterable[Iterable[Any]]) -> aiosqlite.Cursor:
        # This cursor keeps its statement until it is closed.  Until then, even a closed connection keeps its locks
        self._ahead, self._is_finished = [], False
        return await super().executemany(sql, parameters)

    def _first_rows(self, sql: str, parameters: Any) -> list[Any]:
        return self._cursor.execute(sql, parameters).fetchmany(ROWS_AHEAD)

    async def fetchone(self) -> Any:
        return next(iter(await self.fetchmany(1)), None)

    async def fetchmany(self, size: int | None = None) -> list[Any]:
        size = self.arraysize if size is None else size
        if len(self._ahead) < size and not self._is_finished:
            self._ahead += await super().fetchmany(size - len(self._ahead))
        rows, self._ahead = self._ahead[:size], self._ahead[size:]
        return rows

    async def fetchall(self) -> list[Any]:
        if not self._is_finished:
            self._ahead += await super().fetchall()
        rows, self._ahead, self._is_finished = self._ahead, [], True
        return rows

    async def close(self) -> None:
        self._ahead = []
        if not self._is_finished:
            await super().close()
