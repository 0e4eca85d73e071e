"""Sets up and replaces the connections of a SQLAlchemy engine on which the user's sessions run."""

from __future__ import annotations

from functools import partial
from typing import Any

from sqlalchemy import Dialect, Engine, event
from sqlalchemy.pool import ConnectionPoolEntry, PoolProxiedConnection

from reliamq.database.asyncpg_commits import stop_deferring
from reliamq.database.connecting.servers import IS_BEHIND_POOLER, driver_of, execute_text, info_of
from reliamq.database.dialect_hooks import commit_hooks, rollback_hooks
from reliamq.database.faults import IDLE
from reliamq.database.native.blocking import run_blocking
from reliamq.database.safeguards.replication import replicated_commit
from reliamq.database.session_state.hooks import Hooks, run_hooks
from reliamq.database.session_state.tracking import COMMIT_AND_HOLD, ChangeLog, SessionState
from reliamq.database.sqlalchemy_internals import empty_entry
from reliamq.database.sqlite.configuration import is_in_memory

__all__ = ["STATE", "isolate_sessions", "protect_pooler", "replace_if_changed"]

STATE = "reliamq_session_state"
"""The key in `ConnectionPoolEntry.info` for the connection's `SessionState`."""


def isolate_sessions(engine: Engine, hooks: Hooks) -> None:
    """Run hooks on each new connection of an engine, and replace a connection that a session has changed since.

    Args:
        engine: An engine of `open_engine` or `open_sync_engine` that has not connected yet.
        hooks: Synchronous functions that take the DB-API connection.
    """
    dialect = engine.dialect
    log = ChangeLog()

    @event.listens_for(engine, "connect")
    def set_up(connection: Any, entry: ConnectionPoolEntry) -> None:
        is_behind_pooler = entry.info.get(IS_BEHIND_POOLER, False)
        if hooks:
            _run_hooks(hooks, dialect, connection, is_behind_pooler)
        if not is_in_memory(engine.url):
            entry.info[STATE] = SessionState(driver_of(connection), dialect.name, is_behind_pooler=is_behind_pooler)

    @event.listens_for(engine, "checkin")
    def check_state(_connection: object, entry: ConnectionPoolEntry) -> None:
        if (state := entry.info.get(STATE)) is not None:
            replace_if_changed(dialect, entry, state, log)

    # These events cost less than `before_cursor_execute`
    event.listen(engine, "do_execute", _note_statement)
    event.listen(engine, "do_executemany", _note_statement)
    event.listen(engine, "do_execute_no_params", lambda cursor, sql, context: _note_statement(cursor, sql, (), context))
    protect_pooler(dialect)


def protect_pooler(dialect: Dialect) -> None:
    """Keep a connection whose `STATE` has changed from passing that change to a pooler's other clients."""
    if dialect.name == "postgresql":
        # The events `commit`, `rollback` and `reset` cannot suppress the driver's call, which would release a pooler's
        # server connection, or fail on a closed one
        commit_hooks(dialect).pooler = partial(_commit_if_tainted, dialect)
        rollback_hooks(dialect).pooler = partial(_close_if_tainted, dialect)


def replace_if_changed(dialect: Dialect, entry: ConnectionPoolEntry, state: SessionState, log: ChangeLog) -> None:
    """Close a connection that returns to its pool with a changed state."""
    if entry.dbapi_connection is None or (change := state.find_change()) is None:
        return

    log.report(change)
    # This must not await, because after a cancellation the entry would never return to the pool
    if _close_without_waiting(dialect, state.driver):
        empty_entry(entry)
    else:
        entry.invalidate(soft=dialect.is_async)


def _run_hooks(hooks: Hooks, dialect: Dialect, connection: Any, is_behind_pooler: bool) -> None:
    async def execute(text: str) -> None:
        execute_text(connection, text)

    try:
        run_blocking(run_hooks(hooks, connection, execute, is_behind_pooler=is_behind_pooler))
        connection.commit()
    except BaseException:
        _close_without_waiting(dialect, driver_of(connection))  # SQLAlchemy 2.0 would leave it open
        raise


def _note_statement(_cursor: object, statement: str, parameters: object, context: Any) -> None:
    state = None if context is None else info_of(context.root_connection, STATE)
    if state is not None:
        state.note_statement(statement, parameters)
        if state.taints_pooler:
            stop_deferring(state.driver)  # only the answer to a plain COMMIT is checked


def _commit_if_tainted(dialect: Dialect, connection: PoolProxiedConnection) -> bool:
    """Commit as `SessionState.taints_pooler` describes, or return False if an ordinary commit is safe."""
    state = info_of(connection, STATE)
    if state is None or not state.taints_pooler or not _is_in_transaction(dialect, state.driver):
        return False

    with replicated_commit(state.driver):
        execute_text(connection, COMMIT_AND_HOLD)
    _close_without_waiting(dialect, state.driver)
    return True


def _close_if_tainted(dialect: Dialect, connection: PoolProxiedConnection) -> bool:
    state = info_of(connection, STATE)
    if state is None or not state.taints_pooler:
        return False

    _close_without_waiting(dialect, state.driver)
    return True


def _is_in_transaction(dialect: Dialect, driver: Any) -> bool:
    if dialect.driver == "asyncpg":
        return not driver.is_closed() and bool(driver.is_in_transaction())
    return bool(driver.info.transaction_status != IDLE)


def _close_without_waiting(dialect: Dialect, driver: Any) -> bool:
    """Close a driver's connection, or return False if the driver has no such method."""
    match dialect.driver:
        case "asyncpg":
            driver.terminate()
        case "psycopg":
            driver.pgconn.finish()
        case "aiomysql" | "psycopg2":
            driver.close()
        case _:
            return False
    return True
