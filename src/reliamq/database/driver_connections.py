"""Inspects a driver connection: its SQL dialect, and whether it is in a transaction (O1)."""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache
from typing import Any

from sqlalchemy import Connection, Dialect
from sqlalchemy.dialects import mysql, postgresql, sqlite
from sqlalchemy.dialects.postgresql.asyncpg import dialect as asyncpg_dialect
from sqlalchemy.exc import DBAPIError

from reliamq.database.faults import codes_of
from reliamq.database.sqlalchemy_internals import engine_isolation_level
from reliamq.spi import ConfigurationError, TransactionRequired

__all__ = ["dialect_of", "drivers_of", "refuse_autocommit", "require_transaction", "require_transactional_connection"]

# All connections of a driver share one dialect object, so that each statement is compiled only once
SQLITE = sqlite.dialect(paramstyle="qmark")
POSTGRESQL = postgresql.dialect(paramstyle="pyformat")  # type: ignore[no-untyped-call]  # not annotated there
MYSQL = mysql.dialect(paramstyle="pyformat")
DIALECTS: Mapping[str, Dialect] = {
    "sqlite3": SQLITE,
    "aiosqlite": SQLITE,
    "asyncpg": asyncpg_dialect(),  # type: ignore[no-untyped-call]  # not annotated there
    "psycopg": POSTGRESQL,
    "psycopg2": POSTGRESQL,
    "pymysql": MYSQL,
    "MySQLdb": MYSQL,
}
TRANSPARENT_DRIVERS = frozenset({"psycopg", "psycopg2", "pymysql", "MySQLdb", "aiomysql"})
"""The drivers for servers that show whether SQLAlchemy's next statement will be in a transaction."""
OUTSIDE_TRANSACTION_CODES = ("25P01", 1305)  # PostgreSQL refuses the savepoint, and MySQL has forgotten it
HAS_TRANSACTIONS = "reliamq_has_transactions"  # the key in `Connection.info` for the server's answer
NO_TRANSACTION = (
    "the connection is in autocommit mode and no transaction is open, so the message would not be atomic with the "
    "business change; begin a transaction first"
)


def refuse_autocommit(options: Mapping[str, Any], dialect: Dialect) -> None:
    """Raise TransactionRequired if a SQLAlchemy connection is in autocommit mode.

    Args:
        options: The connection's execution options.
        dialect: The dialect of its engine, which knows the default isolation level.
    """
    if options.get("isolation_level", engine_isolation_level(dialect)) == "AUTOCOMMIT":
        raise TransactionRequired(
            "the session commits each statement separately (isolation level AUTOCOMMIT), so the message would not be "
            "atomic with the business change; use a session with transactions"
        )


def dialect_of(connection: Any) -> Dialect:
    """Return the SQLAlchemy dialect for a driver connection, or raise ConfigurationError for an unknown driver."""
    drivers = drivers_of(connection)
    for driver, dialect in DIALECTS.items():
        if driver in drivers:
            return dialect
    raise ConfigurationError(
        f"the outbox does not support connections of '{type(connection).__module__}'; use outbox.insert with sqlite3, "
        "psycopg, PyMySQL or Django, and outbox.insert_async with asyncpg or psycopg's AsyncConnection. With "
        "SQLAlchemy use outbox.add(session, …)"
    )


def require_transaction(connection: Any) -> None:
    """Raise TransactionRequired if a connection of a known driver would autocommit its next statement."""
    if _would_autocommit(connection):
        raise TransactionRequired(NO_TRANSACTION)


def require_transactional_connection(connection: Connection) -> None:
    """Raise TransactionRequired if a SQLAlchemy connection or its driver is in autocommit mode."""
    refuse_autocommit(connection.get_execution_options(), connection.dialect)

    pooled = connection.connection
    driver = pooled.driver_connection
    drivers = drivers_of(driver)
    if connection.dialect.name == "sqlite" or drivers & TRANSPARENT_DRIVERS:
        require_transaction(driver)
    elif _claims_autocommit(pooled.dbapi_connection, driver):  # a listener may have sent BEGIN
        _ask_server(connection)
    elif "asyncpg" not in drivers and HAS_TRANSACTIONS not in pooled.info:  # for asyncpg, SQLAlchemy sends BEGIN
        _ask_server(connection)
        pooled.info[HAS_TRANSACTIONS] = True


def _claims_autocommit(adapter: Any, driver: Any) -> bool:
    """Return whether a customary attribute shows autocommit, which code may have left on in a pooled connection."""
    if hasattr(driver, "get_autocommit"):
        return bool(driver.get_autocommit())
    return getattr(adapter, "autocommit", False) is True


def _ask_server(connection: Connection) -> None:
    """Raise TransactionRequired unless the server runs two consecutive statements in one transaction."""
    try:
        connection.exec_driver_sql("SAVEPOINT reliamq_probe")
        connection.exec_driver_sql("RELEASE SAVEPOINT reliamq_probe")
    except DBAPIError as error:
        if codes_of(error.orig).isdisjoint(OUTSIDE_TRANSACTION_CODES):
            raise
        raise TransactionRequired(NO_TRANSACTION) from None


def _would_autocommit(connection: Any) -> bool:
    drivers = drivers_of(connection)
    if drivers & {"sqlite3", "aiosqlite"}:
        autocommit = connection.isolation_level is None or getattr(connection, "autocommit", False) is True
        return autocommit and not connection.in_transaction
    if drivers & {"psycopg", "psycopg2"}:
        return bool(connection.autocommit and connection.info.transaction_status == 0)
    if drivers & {"pymysql", "MySQLdb", "aiomysql"}:
        in_transaction = getattr(connection, "server_status", 0) & 1  # SERVER_STATUS_IN_TRANS; mysqlclient lacks it
        return bool(connection.get_autocommit()) and not in_transaction
    if "asyncpg" in drivers:
        return not connection.is_in_transaction()
    return False


def drivers_of(connection: Any) -> frozenset[str]:
    """Return the names of the packages that define the connection's class and its base classes, such as `psycopg`."""
    # Unlike `type()`, `__class__` sees through proxies, such as those of OpenTelemetry's instrumentation
    return _packages_of(connection.__class__)


@lru_cache(maxsize=64)  # bounded, because instrumentation may create a class for each connection
def _packages_of(connection_class: type) -> frozenset[str]:
    return frozenset(kind.__module__.partition(".")[0] for kind in connection_class.__mro__)
