"""Makes connections to a database server, and gives them up when the server is lost, in the way that each driver needs.

Connections use TLS as the URL asks for it.  They prepare no statements where a pooler such as PgBouncer would lose
them.  Their errors distinguish a wrong argument from an outage.
"""

from __future__ import annotations

import asyncio
import socket
import time
from collections.abc import Callable
from typing import Any

from sqlalchemy import URL, Engine, event
from sqlalchemy.engine import ExceptionContext
from sqlalchemy.pool import ConnectionPoolEntry
from sqlalchemy.util import await_only

from reliamq.database.credentials import current_url, has_provider
from reliamq.database.faults import codes_of
from reliamq.database.mysql import connect_to_mysql
from reliamq.database.postgresql import connect_to_postgresql, session_settings
from reliamq.database.urls import shown
from reliamq.spi import ConfigurationError

__all__ = ["REFUSES_WRITES", "SOCKETS", "connect_clearly", "driver_of", "leave_lost_servers"]

UNPREPARED: dict[str, dict[str, Any]] = {
    "psycopg": {"prepare_threshold": None},
    "psycopg_async": {"prepare_threshold": None},
    "asyncpg": {
        "statement_cache_size": 0,
        "prepared_statement_cache_size": 0,
        "prepared_statement_name_func": lambda: "",
    },
}
"""The options that keep each driver from preparing statements that outlive their transaction."""
HINTS = {
    "asyncpg": "psycopg takes more, such as channel_binding: write postgresql+psycopg://",
    "aiomysql": "TLS is asked for by ssl_ca=FILE",
    "pymysql": "TLS is asked for by ssl_ca=FILE",
}
REFUSES_WRITES = {"25006", 1290, 1792, 1836}
"""Codes of a server that refuses writes: PostgreSQL's read_only_sql_transaction, and three of MySQL's."""
SINCE = "reliamq_since"
"""The key in `ConnectionPoolEntry.info` for the time when the connection was made."""
NEW_SECONDS = 10.0
LOST_AFTER = {"TCP_KEEPIDLE": 10, "TCP_KEEPINTVL": 5, "TCP_KEEPCNT": 2, "TCP_USER_TIMEOUT": 20_000}
"""A host that does not answer is given up after 20 seconds; by default Linux waits for 15 minutes to two hours."""
SOCKETS: dict[str, Callable[[Any], int]] = {
    "psycopg": lambda driver: driver.fileno(),
    "asyncpg": lambda driver: driver._transport.get_extra_info("socket").fileno(),
    "aiomysql": lambda driver: driver._writer.get_extra_info("socket").fileno(),
    "pymysql": lambda driver: driver._sock.fileno(),
}
"""Functions that return the socket of a driver's connection.  Other drivers keep the time limits of the system."""
OTHER_PROCESS = "SELECT 1 WHERE pg_backend_pid() <> "


def driver_of(connection: Any) -> Any:
    """Return the driver's own connection, which SQLAlchemy wraps if the driver is an async one."""
    return getattr(connection, "driver_connection", connection)


def connect_clearly(engine: Engine, url: str) -> None:
    """Make an engine use TLS as its URL asks, prepare no statements behind a pooler, and raise clear errors.

    Args:
        engine: The engine, which has not connected yet.
        url: Its URL as the settings have it, which may have a provider of credentials.
    """
    pooled: dict[str, Any] | None = None  # options for a pool, once it is known whether there is one

    @event.listens_for(engine, "do_connect")
    def connect(dialect: Any, _: Any, arguments: Any, options: Any) -> Any:
        nonlocal pooled
        client = dialect.loaded_dbapi
        try:
            if has_provider(url):
                arguments, options = dialect.create_connect_args(_current_url(url, is_async=dialect.is_async))
            connection = _connect(dialect, arguments, {**options, **(pooled or {})})
            if pooled is None:
                found = None
                try:
                    found = UNPREPARED[dialect.driver] if _is_pooled(dialect.driver, connection) else {}
                finally:
                    if found != {}:  # it prepares statements, or broke while it was asked
                        dialect.do_terminate(connection)
                pooled = found
                if pooled:
                    connection = _connect(dialect, arguments, {**options, **pooled})
            return connection
        except (client.Error, OSError, ConfigurationError):
            raise
        except (TypeError, OverflowError) as error:
            hint = HINTS.get(dialect.driver, "leave it out")
            raise ConfigurationError(f"{shown(engine.url)}: the driver does not take it: {error}; {hint}") from error
        except Exception as error:
            if dialect.driver != "asyncpg":
                raise
            # A server that takes no connection now has SQLAlchemy 2.0 raise asyncpg's own errors, which nobody takes
            # for an outage
            raise client.OperationalError(f"{type(error).__name__}: {error}") from error


def _current_url(url: str, *, is_async: bool) -> URL:
    if is_async:
        return await_only(asyncio.to_thread(current_url, url, is_async=True))
    return current_url(url, is_async=False)


def _connect(dialect: Any, arguments: Any, options: dict[str, Any]) -> Any:
    if dialect.driver in ("aiomysql", "pymysql"):
        return connect_to_mysql(dialect, options)
    if dialect.driver not in (*UNPREPARED, "psycopg2"):
        return dialect.connect(*arguments, **options)

    connection = connect_to_postgresql(dialect, arguments, options)
    try:
        _apply_session_settings(dialect.driver, connection)
    except BaseException:
        dialect.do_terminate(connection)
        raise
    return connection


def _apply_session_settings(driver: str, connection: Any) -> None:
    if driver == "asyncpg":
        connection.run_async(lambda plain: plain.execute(session_settings(plain.get_server_pid())))
        return

    connection.autocommit = True  # saves two round trips
    cursor = connection.cursor()
    cursor.execute(session_settings(driver_of(connection).info.backend_pid))
    cursor.close()
    connection.autocommit = False


def _is_pooled(driver: str, connection: Any) -> bool:
    """Return whether a pooler, such as PgBouncer, is between the connection and the server."""
    # A client is told the id of its server process on connecting.  With a pooler, a process with another id answers
    if driver == "asyncpg":  # what has no parameters is not prepared
        answer = connection.run_async(lambda plain: plain.execute(f"{OTHER_PROCESS}{plain.get_server_pid()}"))
        return bool(answer == "SELECT 1")
    if driver not in UNPREPARED:
        return False
    cursor = connection.cursor()
    cursor.execute(f"{OTHER_PROCESS}{driver_of(connection).info.backend_pid}")
    found = cursor.fetchone()
    cursor.close()
    connection.rollback()
    return found is not None


def leave_lost_servers(engine: Engine) -> None:
    """Make an engine give up connections to a server that has vanished, or that has refused writes since a failover."""

    # Such a server does not end its connections, and they still look alive
    @event.listens_for(engine, "connect")
    def connect(connection: Any, record: ConnectionPoolEntry) -> None:
        record.info[SINCE] = time.monotonic()
        driver = driver_of(connection)
        descriptor = SOCKETS.get(type(driver).__module__.partition(".")[0])
        if descriptor is None:
            return
        if engine.dialect.driver == "aiomysql":
            _drop_writes_once_closed(driver._writer)
        with socket.socket(fileno=socket.dup(descriptor(driver))) as shared:  # the option of one is that of the other
            if shared.family not in (socket.AF_INET, socket.AF_INET6):
                return
            shared.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            for option, value in LOST_AFTER.items():
                if hasattr(socket, option):  # not every system has all
                    shared.setsockopt(socket.IPPROTO_TCP, getattr(socket, option), value)

    @event.listens_for(engine, "handle_error")
    def judge(context: ExceptionContext) -> None:
        if context.connection is None or codes_of(context.original_exception).isdisjoint(REFUSES_WRITES):
            return
        # A newer connection is kept, because another new one would refuse writes too
        if time.monotonic() - context.connection.info[SINCE] >= NEW_SECONDS:
            context.is_disconnect = True


def _drop_writes_once_closed(writer: Any) -> None:
    """Make a stream drop what is written after a reset, as asyncio does, so that the next read tells of the reset."""
    # uvloop raises RuntimeError there.  aiomysql lets that through, and nobody takes it for an error of the database
    transport = writer.transport
    writer.write = lambda data: None if transport.is_closing() else transport.write(data)
