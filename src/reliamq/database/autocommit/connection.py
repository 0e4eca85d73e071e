"""Borrows a connection from an engine's pool, and translates the driver's errors into SQLAlchemy's."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import AbstractAsyncContextManager
from typing import Any, Self
from weakref import WeakSet

import anyio
from sqlalchemy import Dialect, Executable, PoolProxiedConnection, event
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine

from reliamq.database import READING
from reliamq.database.autocommit.drivers import Query, Translator, fetch
from reliamq.database.autocommit.settings import APPLY_SESSION_SETTINGS, RESTORE, restore_settings, restoring
from reliamq.database.connecting.servers import IS_BEHIND_POOLER, leads_to_proxy
from reliamq.database.elastic_pool import ELASTIC_POOL, ElasticPool
from reliamq.database.safeguards.pinging import is_relay_checkout
from reliamq.database.safeguards.replication import UnreplicatedCommit, replicated_commit
from reliamq.database.sqlalchemy_internals import run_in_greenlet

__all__ = ["Autocommit", "AutocommitConnection", "Executor", "reader_of"]

CURSORS = "reliamq_cursors"

_prepared_dialects: WeakSet[Dialect] = WeakSet()  # engines that share a pool also share their dialect


class Found(list[Any]):
    """The rows of a result as sequences, with the methods of SQLAlchemy's results that an `Executor` needs."""

    def all(self) -> Self:
        return self

    def one(self) -> Any:
        (row,) = self
        return row


class Autocommit:
    """Provides `AutocommitConnection`s from the pool of a PostgreSQL engine."""

    def __init__(self, engine: AsyncEngine) -> None:
        self._engine = engine
        schemas = engine.get_execution_options().get("schema_translate_map") or {}
        self._translator = Translator(engine.dialect.driver, schemas)

        if engine.dialect not in _prepared_dialects:
            _prepared_dialects.add(engine.dialect)
            event.listen(engine.pool, "checkout", restore_settings)

    def connect(self) -> AutocommitConnection:
        """Return a connection for an `async with` block."""
        return AutocommitConnection(self._engine, self._translator)


class AutocommitConnection:
    """A connection on which each statement is a transaction of its own.

    The connection needs no ping. If it turns out to be lost, the first statement is repeated on a new connection, so
    that statement must be idempotent. All further statements use the same connection as the first.
    """

    def __init__(self, engine: AsyncEngine, translator: Translator) -> None:
        self._engine = engine
        self._translator = translator
        self._is_asyncpg = engine.dialect.driver == "asyncpg"
        self._pool: ElasticPool | None = engine.get_execution_options().get(ELASTIC_POOL)
        self._pooled: PoolProxiedConnection | None = None
        self._has_set_autocommit = False
        self._is_used = False

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        pooled = self._pooled
        if pooled is None:
            return

        # The pool does not ping a connection that has just been returned, however long that return was deferred. So
        # this needs session settings: restoring them for the next user reveals a lost connection, as a ping would.
        if self._pool and pooled.info[RESTORE] and self._pool.defer_return(pooled, self._check_in):
            self._pooled = None
        else:
            await run_in_greenlet(self._check_in, pooled)

    async def execute(self, statement: Executable, parameters: Mapping[str, Any] | None = None) -> Found:
        """Run and commit a statement. If the call fails or is cancelled, the statement may have committed.

        Args:
            statement: A statement that is built only once. It has no expanding parameters.
            parameters: The values of its parameters.

        Raises:
            UnreplicatedCommit: The commit's wait for a synchronous standby was cancelled.
        """
        query = self._translator.translate(statement, parameters or {})
        if self._is_used:
            if self._pooled is None:
                raise ConnectionError("the connection to the database was closed after an error")
            return await self._fetch(self._pooled, query)

        self._is_used = True
        try:
            return await self._fetch(self._take_deferred() or await run_in_greenlet(self._check_out, True), query)
        except DBAPIError as error:
            if not error.connection_invalidated:
                raise

        # With a ping, because the pool's other connections are probably lost too
        return await self._fetch(await run_in_greenlet(self._check_out, False), query)

    async def scalar(self, statement: Executable, parameters: Mapping[str, Any] | None = None) -> Any:
        """Like `execute`, but return the first value of the first row, or None."""
        found = await self.execute(statement, parameters)
        return found[0][0] if found else None

    async def _fetch(self, pooled: PoolProxiedConnection, query: Query) -> Found:
        driver: Any = pooled.driver_connection
        try:
            if not self._is_asyncpg and not driver.autocommit:
                await driver.set_autocommit(True)
                self._has_set_autocommit = True
            if RESTORE not in pooled.info:
                pooled.info[RESTORE] = await self._apply_session_settings(pooled)

            has_settings = pooled.info[RESTORE] is not None
            cursors = pooled.info.setdefault(CURSORS, {})
            with replicated_commit(driver):
                return Found(await fetch(driver, query, has_settings=has_settings, cursors=cursors))
        except BaseException as error:
            # The connection may be in a transaction, have unknown settings, or lead to a server that is read-only now
            is_lost = driver.is_closed() if self._is_asyncpg else driver.closed
            with anyio.CancelScope(shield=True):
                await run_in_greenlet(self._discard, pooled)
            if isinstance(error, Exception) and not isinstance(error, UnreplicatedCommit):
                raise DBAPIError(query.text, None, error, connection_invalidated=is_lost) from error
            raise

    async def _apply_session_settings(self, pooled: PoolProxiedConnection) -> str | None:
        is_behind_pooler = pooled.info.get(IS_BEHIND_POOLER)
        if is_behind_pooler is None:  # the application has created the engine
            driver_name = self._engine.dialect.driver
            is_behind_pooler = await run_in_greenlet(leads_to_proxy, driver_name, pooled.dbapi_connection)
        if is_behind_pooler:
            return None

        query = Query(APPLY_SESSION_SETTINGS, [] if self._is_asyncpg else {})
        return restoring(await fetch(pooled.driver_connection, query, has_settings=True, cursors={}))

    def _take_deferred(self) -> PoolProxiedConnection | None:
        self._pooled = None if self._pool is None else self._pool.take_deferred()
        self._has_set_autocommit = not self._is_asyncpg  # by its last user
        return self._pooled

    def _check_out(self, skips_ping: bool) -> PoolProxiedConnection:
        engine = self._engine.sync_engine
        token = is_relay_checkout.set(skips_ping)
        try:
            pooled = engine.raw_connection()
        except engine.dialect.loaded_dbapi.Error as error:
            raise DBAPIError.instance(None, None, error, engine.dialect.loaded_dbapi.Error) from error
        finally:
            is_relay_checkout.reset(token)

        self._pooled = pooled
        self._has_set_autocommit = False
        return pooled

    def _check_in(self, pooled: PoolProxiedConnection) -> None:
        adapter: Any = pooled.dbapi_connection
        self._pooled = None
        try:
            if self._has_set_autocommit:
                adapter.autocommit = False
        finally:
            pooled.close()

    def _discard(self, pooled: PoolProxiedConnection) -> None:
        """Close the connection without waiting for the server, which may be frozen."""
        driver: Any = pooled.driver_connection
        self._pooled = None
        if self._is_asyncpg:
            driver.terminate()
        else:
            driver.pgconn.finish()
        pooled.invalidate()


type Executor = AsyncConnection | AutocommitConnection
"""A connection for statements that need not share a transaction."""


def reader_of(engine: AsyncEngine) -> Callable[[], AbstractAsyncContextManager[Executor]]:
    """Return a function that opens the cheapest connection for a relay's polls, on any database."""
    if engine.dialect.name == "postgresql":
        return Autocommit(engine).connect
    return engine.execution_options(**{READING: True}).connect  # no write lock on SQLite
