"""Runs a relay's frequent PostgreSQL statements in one round trip each, without a ping, BEGIN, SET or COMMIT.

The statements need READ COMMITTED and the planner settings of `transaction_settings`. A statement cannot apply these
to itself, because it is planned before it runs.

- On a direct connection they are session settings. The connection remains part of the engine's pool, and gets its
  previous settings back before the pool hands it to any other code.
- Behind a pooler such as PgBouncer, session settings would reach other clients, so each statement gets transaction
  settings. psycopg sends them in the same request. asyncpg cannot, and needs an explicit transaction.

Two simpler designs cost too much. With transaction settings everywhere, claiming and settling a row takes twice the
server's CPU time (psycopg: 3.2 instead of 1.4 ms; asyncpg: 2.3 instead of 1.1 ms, and three times the round trips).
A connection outside the pool would be a second one to each idle tenant database, where the relay and the monitoring
share one, and would exceed the pool limit of an engine that the user has passed in.

Outside an explicit transaction the server commits without waiting for the client, so a frozen relay holds no row locks.
For that, a statement that locks rows must have a small result: the server sends it before it commits.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from typing import Any, Self, TypeAlias
from weakref import WeakSet

from sqlalchemy import CursorResult, Dialect, Executable, ScalarResult, event, text
from sqlalchemy.exc import DBAPIError, DisconnectionError
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine
from sqlalchemy.pool import ConnectionPoolEntry

from reliamq.database import READING
from reliamq.database.connecting import backend_pid_of
from reliamq.database.pinging import is_relay_checkout
from reliamq.database.replication import replicated_commit
from reliamq.outbox.transaction_settings import IDLE_TIMEOUT, INDEX_SCAN_SETTINGS

__all__ = ["Autocommit", "AutocommitConnection", "Executor", "reader_of"]

SESSION_SETTINGS = {
    **INDEX_SCAN_SETTINGS,
    "plan_cache_mode": "force_generic_plan",  # planning a claim takes longer than running it
    "default_transaction_isolation": "read committed",
}
LOCAL_SETTINGS = {
    **{name: value for name, value in INDEX_SCAN_SETTINGS.items() if name != "jit"},
    "jit_above_cost": "-1",  # when asyncpg looks up a type, it turns a local jit = off into a session setting
    "idle_in_transaction_session_timeout": IDLE_TIMEOUT,
}
TRANSACTION_SETTINGS = "SET TRANSACTION ISOLATION LEVEL READ COMMITTED; " + "; ".join(
    f"SET LOCAL {name} = '{value}'" for name, value in LOCAL_SETTINGS.items()
)

# Returns the previous value of each setting, or NULL if that was the default, to which set_config(NULL) resets it.
# Behind a pooler, another process than the one that the client was told of runs the statement, which then does nothing
_APPLY_SESSION_SETTINGS = text(
    "SELECT name, nullif(current_setting(name), set_config(name, NULL, false)), set_config(name, wanted, false) "  # noqa: S608  # constants
    f"FROM (VALUES {', '.join(map(str, SESSION_SETTINGS.items()))}) AS settings (name, wanted) "
    "WHERE pg_backend_pid() = CAST(:process AS bigint)"
)

RESTORE = "reliamq_restore_settings"
"""The key in `Connection.info` for the statement that undoes `SESSION_SETTINGS`, while the session has them."""
BEHIND_POOLER = "reliamq_behind_pooler"
"""A key in `Connection.info` that is present if the connection is known to lead to a pooler."""

_prepared_dialects: WeakSet[Dialect] = WeakSet()  # engines that share a pool also share their dialect


class Autocommit:
    """Provides `AutocommitConnection`s from the pool of a PostgreSQL engine."""

    def __init__(self, engine: AsyncEngine) -> None:
        self._engine = engine
        if engine.dialect not in _prepared_dialects:
            _prepared_dialects.add(engine.dialect)
            event.listen(engine.pool, "checkout", _restore_settings)

    def connect(self) -> AutocommitConnection:
        """Return a connection for an `async with` block."""
        return AutocommitConnection(self._engine)


class AutocommitConnection:
    """A connection on which each statement is a transaction of its own.

    The connection needs no ping. If it turns out to be lost, the first statement is repeated on a new connection, so
    that statement must be idempotent. All further statements use the same connection as the first.
    """

    def __init__(self, engine: AsyncEngine) -> None:
        self._engine = engine
        self._stack = AsyncExitStack()
        self._connection: AsyncConnection | None = None

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._stack.aclose()

    async def execute(self, statement: Executable, parameters: Mapping[str, Any] | None = None) -> CursorResult[Any]:
        """Run and commit a statement. If the call fails or is cancelled, the statement may have committed.

        Raises:
            UnreplicatedCommit: The commit's wait for a synchronous standby was cancelled.
        """
        if self._connection is not None:
            return await _execute(self._connection, statement, parameters)

        try:
            return await _execute(await self._check_out(), statement, parameters)
        except DBAPIError as error:
            if not error.connection_invalidated:
                raise

        await self._stack.aclose()
        return await _execute(await self._check_out(), statement, parameters)

    async def scalar(self, statement: Executable, parameters: Mapping[str, Any] | None = None) -> Any:
        """Like `execute`, but return the first value of the first row, or None."""
        return (await self.execute(statement, parameters)).scalar()

    async def scalars(self, statement: Executable, parameters: Mapping[str, Any] | None = None) -> ScalarResult[Any]:
        """Like `execute`, but return the first value of each row."""
        return (await self.execute(statement, parameters)).scalars()

    async def _check_out(self) -> AsyncConnection:
        token = is_relay_checkout.set(True)
        try:
            connection = await self._stack.enter_async_context(self._engine.connect())
        finally:
            is_relay_checkout.reset(token)

        # Not an option of the engine, because there an isolation level of a parent engine would override it
        await connection.execution_options(isolation_level="AUTOCOMMIT")
        if RESTORE not in connection.info and BEHIND_POOLER not in connection.info:
            await _apply_session_settings(connection)
        self._connection = connection
        return connection


Executor: TypeAlias = AsyncConnection | AutocommitConnection
"""A connection for statements that need not share a transaction."""


def reader_of(engine: AsyncEngine) -> Callable[[], AbstractAsyncContextManager[Executor]]:
    """Return a function that opens the cheapest connection for a relay's polls, on any database."""
    if engine.dialect.name == "postgresql":
        return Autocommit(engine).connect
    return engine.execution_options(**{READING: True}).connect  # no write lock on SQLite


async def _execute(
    connection: AsyncConnection, statement: Executable, parameters: Mapping[str, Any] | None
) -> CursorResult[Any]:
    driver = _driver_of(connection)
    with replicated_commit(driver):
        if RESTORE in connection.info:
            return await connection.execute(statement, parameters)
        if connection.dialect.driver == "asyncpg":
            return await _execute_in_transaction(connection, statement, parameters)

        from reliamq.outbox.psycopg_preamble import preamble  # psycopg is optional

        with preamble(driver, TRANSACTION_SETTINGS):
            return await connection.execute(statement, parameters)


async def _execute_in_transaction(
    connection: AsyncConnection, statement: Executable, parameters: Mapping[str, Any] | None
) -> CursorResult[Any]:
    """Run a statement with asyncpg between BEGIN and COMMIT."""
    try:
        await _run_script(connection, f"BEGIN; {TRANSACTION_SETTINGS}")
        result = await connection.execute(statement, parameters)
        await _run_script(connection, "COMMIT")
    except BaseException:
        await connection.invalidate()  # SQLAlchemy does not know of the transaction, and would not roll it back
        raise
    return result


async def _run_script(connection: AsyncConnection, script: str) -> None:
    """Send SQL directly to asyncpg. SQLAlchemy would prepare it, which allows only one statement."""
    try:
        await _driver_of(connection).execute(script)
    except Exception as error:  # asyncpg's errors have no common base class
        raise DBAPIError(script, None, error, connection_invalidated=True) from error


def _driver_of(connection: AsyncConnection) -> Any:
    assert connection.sync_connection is not None  # noqa: S101  # the connection has been started
    return connection.sync_connection.connection.driver_connection


async def _apply_session_settings(connection: AsyncConnection) -> None:
    """Apply the settings and record how to undo them, or record that the connection is behind a pooler."""
    driver = _driver_of(connection)
    process = backend_pid_of(driver, connection.dialect.driver)
    try:
        previous = (await connection.execute(_APPLY_SESSION_SETTINGS, {"process": process})).all()
    except BaseException:
        await connection.invalidate()  # it may have the settings, and nothing would undo them
        raise

    if previous:
        calls = [f"set_config('{name}', {'NULL' if old is None else repr(old)}, false)" for name, old, _ in previous]
        connection.info[RESTORE] = f"SELECT {', '.join(calls)}"
    else:
        connection.info[BEHIND_POOLER] = True


def _restore_settings(connection: Any, record: ConnectionPoolEntry, _proxy: object) -> None:
    if RESTORE not in record.info or is_relay_checkout.get():
        return

    try:
        was_autocommit = connection.autocommit
        connection.autocommit = True  # a rollback would bring the settings back
        cursor = connection.cursor()
        cursor.execute(record.info[RESTORE])
        cursor.close()
        connection.autocommit = was_autocommit
    except Exception as error:  # the pool then replaces the connection
        raise DisconnectionError(f"cannot restore the session's settings: {error}") from error
    del record.info[RESTORE]
