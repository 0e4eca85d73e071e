"""Executes the INSERT of a processed id or a message directly on psycopg, within a SQLAlchemy connection's transaction.

Values are bound parameters, and errors are SQLAlchemy's. If anything could observe or change the statement, it gets the
ordinary execution: a user's engine, an event listener, logging, an execution option such as a tenant's schema, or an
instrumented driver. So does every statement on a version of psycopg whose internals have changed. Sentry's listeners
count only within a sampled span.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from typing import Any

from sqlalchemy import Connection, Engine, Insert, event
from sqlalchemy.pool import ConnectionPoolEntry, PoolProxiedConnection

from reliamq.database.connecting.servers import driver_of, info_of
from reliamq.database.dialect_hooks import rollback_hooks, wrap_method
from reliamq.database.faults import IDLE
from reliamq.database.sqlalchemy_internals import has_listeners, raise_as_statement_error
from reliamq.runtime.log_throttle import LogThrottle

__all__ = ["allow_direct_inserts", "insert_directly"]

logger = logging.getLogger("reliamq.database")
_throttle = LogThrottle(3600)

INSERTS = "reliamq_direct_inserts"
"""The key in `ConnectionPoolEntry.info` for the connection's `PsycopgInserts`."""


def allow_direct_inserts(engine: Engine) -> None:
    """Enable `insert_directly` on a new engine, if its driver is psycopg."""
    dialect = engine.dialect
    if dialect.driver != "psycopg":
        return

    import psycopg

    if not psycopg.capabilities.has_pipeline():  # libpq 13 or older
        return

    @event.listens_for(engine, "connect")
    def set_up(connection: Any, entry: ConnectionPoolEntry) -> None:
        if type(driver := driver_of(connection)) not in (psycopg.Connection, psycopg.AsyncConnection):  # a proxy
            return

        try:
            from reliamq.database.inserts.psycopg_inserts import PsycopgInserts

            entry.info[INSERTS] = PsycopgInserts(driver)
        except Exception as error:  # only speed depends on it
            if _throttle.admit():
                logger.info("inserts are not pipelined with psycopg %s: %r", psycopg.__version__, error)

    # Without these, the server would log an error after each rollback. Listeners would slow down every statement
    rollback_hooks(dialect).direct_inserts = _before_rollback
    wrap_method(dialect, "do_rollback_to_savepoint", _roll_back_to_savepoint)


def insert_directly(connection: Connection, statement: Insert, row: Mapping[str, object]) -> bool:
    """Execute an INSERT whose result is not needed, or return False if the caller must use `Connection.execute`.

    Args:
        connection: The connection.
        statement: A cached statement, whose types need no conversion in Python.
        row: Its parameters, including those for the columns with a default in Python.
    """
    inserts = connection.info.get(INSERTS)
    if inserts is None or _is_observed(connection) or not connection.in_transaction() or not inserts.is_usable():
        return False

    try:
        inserts.execute(statement, row)
    except BaseException as error:
        raise_as_statement_error(connection, error)
    return True


def _is_observed(connection: Connection) -> bool:
    if has_listeners(connection) or connection.get_execution_options():
        return True
    return connection.engine.logger.isEnabledFor(logging.INFO)


def _before_rollback(connection: PoolProxiedConnection) -> bool:
    pgconn = getattr(driver_of(connection), "pgconn", None)  # a detached connection hides its driver
    if pgconn is not None and pgconn.transaction_status == IDLE and not pgconn.pipeline_status:
        return True  # skip the rollback that the pool performs after each commit

    _forget_prepared(connection)
    return False


def _roll_back_to_savepoint(default: Callable[[Connection, str], None], connection: Connection, name: str) -> None:
    _forget_prepared(connection)
    default(connection, name)


def _forget_prepared(connection: Connection | PoolProxiedConnection) -> None:
    if (inserts := info_of(connection, INSERTS)) is not None:
        inserts.forget_prepared()
