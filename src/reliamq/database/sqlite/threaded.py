"""aiosqlite connections that switch threads once per statement, and leak no thread on cancellation.

Plain aiosqlite switches to its thread to create a cursor, to execute, to fetch, and to close the cursor. Each switch
takes longer than most statements, and all other writers of the file wait in the meantime. A message then takes about
25 % more CPU time from `outbox.add` through the relay to a transactional handler.

Two private attributes are read, `_thread` and `_running`, because aiosqlite has no public way to make its thread a
daemon, or to wait for it to exit. A connection that is never closed would otherwise keep the process from exiting. One
private method is overridden, `_execute`, on which only tracing depends.
"""

from __future__ import annotations

import asyncio
import math
import sqlite3
import weakref
from collections.abc import Callable, Generator, Iterable
from contextvars import copy_context
from functools import partial
from typing import Any, Self, cast

import aiosqlite
import anyio
from sqlalchemy import QueuePool
from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.database.connecting.servers import driver_of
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
        opened: list[sqlite3.Connection] = []  # a reference to `self` would delay the collection of a leaked connection

        def connect_and_record() -> sqlite3.Connection:
            opened.append(connect())
            return opened[0]

        super().__init__(connect_and_record, PREFETCH_ROWS)
        self._opened = opened
        self.thread: Any = getattr(self, "_thread", self)  # before aiosqlite 0.22, the connection itself is the thread
        self.thread.daemon = True
        self.is_dirty = False  # whether a statement was queued since the last commit or rollback

    @property
    def is_stopped(self) -> bool:
        return not self._running

    async def open(self) -> None:
        await self

    def _execute(self, fn: Any, *args: Any, **kwargs: Any) -> Any:
        """Run a function in the caller's context, by which tracers tell a handler's statements from polling."""
        return super()._execute(copy_context().run, fn, *args, **kwargs)  # type: ignore[no-untyped-call]

    def cursor(self) -> Any:
        if self.is_stopped:
            return super().cursor()  # fails with the error that SQLAlchemy expects
        return _Cursor(self, self._opened[0].cursor(_PrefetchingCursor))  # creating a cursor does no I/O

    def execute(self, *arguments: Any, **options: Any) -> Any:
        self.is_dirty = True  # a BEGIN that has failed or was cancelled may hold a lock, without a transaction
        return super().execute(*arguments, **options)

    async def commit(self) -> None:
        await super().commit()
        self.is_dirty = False

    async def rollback(self) -> None:
        if self.is_dirty or self.in_transaction:  # SQLAlchemy rolls back after each transaction
            await super().rollback()
            self.is_dirty = False

    async def close(self) -> None:
        """Close the connection. In a cancelled scope, leave that to its thread, and let the next wait be cancelled."""
        # If this raised, early releases of SQLAlchemy 2.0 would log an error, and roll back the closed connection
        is_cancelled = anyio.current_effective_deadline() == -math.inf
        with anyio.move_on_after(0 if is_cancelled else None, shield=is_cancelled):
            await super().close()


class _PrefetchingCursor(sqlite3.Cursor):
    """Fetches the first rows together with each statement, in the connection's thread."""

    first_rows: list[Any]

    def execute(self, sql: str, parameters: Any = (), /) -> Self:
        self.first_rows = super().execute(sql, parameters).fetchmany(PREFETCH_ROWS)
        return self


class _Cursor(aiosqlite.Cursor):
    """A cursor that returns prefetched rows without switching threads."""

    def __init__(self, connection: _Connection, cursor: _PrefetchingCursor) -> None:
        super().__init__(connection, cursor)
        self._owner = connection
        self._source = cursor
        self._prefetched: list[Any] = []
        self._is_finished = True  # SQLite has no more rows, and has reset the statement

    def __await__(self) -> Generator[Any, None, Self]:
        """Support `await connection.cursor()` as well as `async with connection.cursor()`."""
        return self.__aenter__().__await__()  # type: ignore[no-untyped-call]  # not annotated there

    async def execute(self, sql: str, parameters: Iterable[Any] | None = None) -> aiosqlite.Cursor:
        self._prefetched = []
        self._is_finished = False
        self._owner.is_dirty = True

        await super().execute(sql, parameters)
        self._prefetched = self._source.first_rows
        self._is_finished = len(self._prefetched) < PREFETCH_ROWS
        return self

    async def executemany(self, sql: str, parameters: Iterable[Iterable[Any]]) -> aiosqlite.Cursor:
        # The cursor holds this statement until it is closed. Until then, even a closed connection keeps its locks
        self._prefetched = []
        self._is_finished = False
        self._owner.is_dirty = True
        return await super().executemany(sql, parameters)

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
