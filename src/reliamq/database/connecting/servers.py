"""Opens connections to a database server, and discards them when the server is lost.

Connections use the TLS mode of the URL. Prepared statements are disabled behind a pooler such as PgBouncer, which
would lose them. Connection errors distinguish an invalid argument from an outage.
"""

from __future__ import annotations

import asyncio
import socket
import ssl
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from typing import Any

from sqlalchemy import URL, Connection, Dialect, Engine, event
from sqlalchemy.engine import ExceptionContext
from sqlalchemy.pool import ConnectionPoolEntry, PoolProxiedConnection

from reliamq.database.asyncpg_commits import connection_class
from reliamq.database.connecting.connectors import has_connector, open_with_connector
from reliamq.database.connecting.credentials import current_url, has_provider, login_options, source_of
from reliamq.database.connecting.mysql import aiomysql_socket, connect_to_mysql, drop_writes_once_closed, pymysql_socket
from reliamq.database.connecting.postgresql import SESSION_SETTINGS, asyncpg_stream, connect_to_postgresql
from reliamq.database.faults import InvalidCredentials, codes_of, is_rejected_login
from reliamq.database.sqlalchemy_internals import await_in_listener
from reliamq.database.urls import keeps_sessions, shown
from reliamq.parts.credentials import Credentials, CredentialSource, RejectedLogin
from reliamq.spi import ConfigurationError

__all__ = [
    "configure_connect",
    "detect_lost_servers",
    "driver_of",
    "enable_keepalive",
    "execute_text",
    "info_of",
    "leads_to_proxy",
]

POSTGRESQL_DRIVERS = ("asyncpg", "psycopg", "psycopg2")
"""The drivers that reveal the process id which the server has announced, so that a proxy can be detected."""
ASYNCPG_UNPREPARED: dict[str, Any] = {
    "statement_cache_size": 0,
    "prepared_statement_cache_size": 0,
    "prepared_statement_name_func": lambda: "",
}
"""The options that stop asyncpg from preparing statements that outlive their transaction."""
HINTS = {
    "asyncpg": "psycopg supports more options, such as channel_binding: write postgresql+psycopg://",
    "aiomysql": "enable TLS with ssl_ca=FILE",
    "pymysql": "enable TLS with ssl_ca=FILE",
}
REFUSES_WRITES = {"25006", 1290, 1792, 1836}
"""Error codes of a read-only server: PostgreSQL's read_only_sql_transaction, and three of MySQL's."""
CONNECTED_AT = "reliamq_since"
"""The key in `ConnectionPoolEntry.info` for the time at which the connection was opened."""
IS_BEHIND_POOLER = "reliamq_is_behind_pooler"
"""The key in `ConnectionPoolEntry.info` for whether the connection may share its server session with other clients."""
NEW_SECONDS = 10.0
"""A connection counts as new for this long."""
KEEPALIVE_OPTIONS = {"TCP_KEEPIDLE": 10, "TCP_KEEPINTVL": 5, "TCP_KEEPCNT": 2, "TCP_USER_TIMEOUT": 20_000}
"""Detect an unresponsive host after 20 seconds. By default, Linux waits between 15 minutes and two hours."""
SOCKETS: dict[str, Callable[[Any], int]] = {
    "psycopg": lambda driver: driver.fileno(),
    "psycopg2": lambda driver: driver.fileno(),
    "asyncpg": lambda driver: asyncpg_stream(driver).fileno(),
    "aiomysql": aiomysql_socket,
    "pymysql": pymysql_socket,
}
"""Functions that return the socket descriptor of a driver connection. Other drivers keep the system's TCP timeouts."""
OTHER_PROCESS = "SELECT 1 WHERE pg_backend_pid() <> "


def driver_of(connection: Any) -> Any:
    """Return the driver connection, unwrapping SQLAlchemy's adapter for async drivers."""
    return getattr(connection, "driver_connection", connection)


def info_of(connection: Connection | PoolProxiedConnection, key: str) -> Any:
    """Return a value from the `info` of a connection, or None."""
    try:
        return connection.info.get(key)
    except NotImplementedError:  # the dialect is inspecting the engine's first connection
        return None


def execute_text(connection: Any, text: str) -> None:
    """Execute SQL text on a DB-API connection."""
    with closing(connection.cursor()) as cursor:
        cursor.execute(text)


def configure_connect(engine: Engine, url: str) -> None:
    """Make an engine apply the URL's TLS mode, disable prepared statements behind a pooler, and raise clear errors.

    Every connection gets `IS_BEHIND_POOLER`, also one that a `creator` or another `do_connect` listener has opened.
    With asyncpg, such a connection keeps the statement cache that it was opened with.

    Args:
        engine: An engine that has not connected yet.
        url: The URL as configured, which may name a source of credentials, or have a registered provider.

    Raises:
        ConfigurationError: The URL names the source incorrectly, or has an invalid `proxy_keeps_sessions`.
    """
    source = source_of(url)
    has_own_session = keeps_sessions(url)
    pooler_options: dict[str, Any] | None = None  # None until the first connection shows whether there is a pooler

    @event.listens_for(engine, "connect", insert=True)  # before the dialect runs its first statements
    def set_up(connection: Any, entry: ConnectionPoolEntry) -> None:
        if IS_BEHIND_POOLER not in entry.info:
            entry.info[IS_BEHIND_POOLER] = _set_up_session(engine.dialect, connection, has_own_session)

    @event.listens_for(engine, "do_connect")
    def connect(dialect: Any, entry: ConnectionPoolEntry, arguments: Any, options: Any) -> Any:
        nonlocal pooler_options
        client = dialect.loaded_dbapi
        try:
            if has_connector(url):
                return open_with_connector(url, dialect)
            if has_provider(url):
                arguments, options = dialect.create_connect_args(_current_url(url, is_async=dialect.is_async))
            if source is not None:
                options = {**options, **login_options(_current_credentials(source, is_async=dialect.is_async))}

            known_options = pooler_options  # a concurrent connection may finish the detection while this one opens
            with _reporting_login(source):
                connection = _connect(dialect, arguments, {**options, **(known_options or {})})

            is_behind_pooler = _set_up_session(dialect, connection, has_own_session)
            needed_options = ASYNCPG_UNPREPARED if is_behind_pooler and dialect.driver == "asyncpg" else {}
            pooler_options = needed_options
            if needed_options and not known_options:  # asyncpg cannot change them on an open connection
                dialect.do_terminate(connection)
                with _reporting_login(source):
                    connection = _connect(dialect, arguments, {**options, **needed_options})

            entry.info[IS_BEHIND_POOLER] = is_behind_pooler
            return connection
        except ssl.SSLError as error:
            # The drivers load the TLS files for each connection, and so may read them in the middle of a renewal
            if pooler_options is None or type(error) is not ssl.SSLError:
                raise
            raise ConnectionError(f"TLS has worked before, and now fails; is a renewal incomplete? {error}") from error
        except client.Error, OSError, ConfigurationError:
            raise
        except (TypeError, OverflowError) as error:
            hint = HINTS.get(dialect.driver, "remove the option")
            raise ConfigurationError(f"{shown(engine.url)}: the driver rejects an option: {error}; {hint}") from error
        except Exception as error:
            if dialect.driver != "asyncpg":
                raise
            # When the server is not accepting connections, SQLAlchemy 2.0 raises asyncpg's own errors, which callers
            # would not recognize as an outage
            raise client.OperationalError(f"{type(error).__name__}: {error}") from error


def _current_url(url: str, *, is_async: bool) -> URL:
    if is_async:
        return await_in_listener(asyncio.to_thread(current_url, url, is_async=True))
    return current_url(url, is_async=False)


def _current_credentials(source: CredentialSource, *, is_async: bool) -> Credentials:
    try:
        return await_in_listener(source.get()) if is_async else source.get_blocking()
    except ConfigurationError as error:
        raise InvalidCredentials(str(error)) from error


@contextmanager
def _reporting_login(source: CredentialSource | None) -> Iterator[None]:
    """Tell the source of the credentials, if there is one, whether the login in the block has succeeded."""
    try:
        yield
    except Exception as error:  # driver errors have no common base class
        if source is None or not is_rejected_login(error):
            raise
        source.rejected()
        kind = RejectedLogin if source.was_accepted else InvalidCredentials
        raise kind(source.rejection(str(error).partition("\n")[0])) from error

    if source is not None:
        source.accepted()


def _connect(dialect: Any, arguments: Any, options: dict[str, Any]) -> Any:
    if dialect.driver in ("aiomysql", "pymysql"):
        return connect_to_mysql(dialect, options)
    if dialect.driver not in POSTGRESQL_DRIVERS:
        return dialect.connect(*arguments, **options)

    if dialect.driver == "asyncpg":
        options = {"connection_class": connection_class(), **options}
    return connect_to_postgresql(dialect, arguments, options)


def _set_up_session(dialect: Any, connection: Any, has_own_session: bool) -> bool:
    """Adapt a new connection to its server, and return whether that is behind a pooler. An error closes it."""
    if dialect.driver not in POSTGRESQL_DRIVERS:
        return False

    try:
        connection.commit()  # the application's `creator` may have run statements
        is_behind_pooler = not has_own_session and leads_to_proxy(dialect.driver, connection)
        if not is_behind_pooler:
            _count_rows(dialect.driver, connection, SESSION_SETTINGS)
        elif dialect.driver == "psycopg":
            driver_of(connection).prepare_threshold = None
    except BaseException as error:
        dialect.do_terminate(connection)
        if type(error).__module__.startswith("asyncpg"):  # callers would not recognize it as an outage
            raise dialect.loaded_dbapi.OperationalError(f"{type(error).__name__}: {error}") from error
        raise
    return is_behind_pooler


def leads_to_proxy(driver_name: str, connection: Any) -> bool:
    """Return whether a proxy, such as PgBouncer, is between an idle DB-API connection and PostgreSQL."""
    # The client receives its backend process id on connecting. Behind a proxy, a process with another id responds
    process = announced_process(driver_name, driver_of(connection))
    return _count_rows(driver_name, connection, f"{OTHER_PROCESS}{process}") > 0


def announced_process(driver_name: str, driver: Any) -> int:
    """Return the process id that PostgreSQL, or a proxy, announced when a driver connection was opened."""
    return int(driver.get_server_pid() if driver_name == "asyncpg" else driver.info.backend_pid)


def _count_rows(driver_name: str, connection: Any, query: str) -> int:
    """Run a query in one round trip, without a prepared statement."""
    if driver_name == "asyncpg":
        return int(connection.run_async(lambda plain: plain.execute(query)).removeprefix("SELECT "))

    was_autocommit = connection.autocommit
    connection.autocommit = True
    with closing(connection.cursor()) as cursor:
        cursor.execute(query)
        count = len(cursor.fetchall())
    connection.autocommit = was_autocommit
    return count


def enable_keepalive(dialect: Dialect, driver: Any) -> None:
    """Make a driver connection fail once its server has been unreachable for 20 seconds."""
    package = "asyncpg" if dialect.driver == "asyncpg" else type(driver).__module__.partition(".")[0]
    descriptor = SOCKETS.get(package)
    if descriptor is None:
        return
    if dialect.driver == "aiomysql":
        drop_writes_once_closed(driver)

    with socket.socket(fileno=socket.dup(descriptor(driver))) as duplicate:  # both descriptors share their options
        if duplicate.family not in (socket.AF_INET, socket.AF_INET6):
            return
        duplicate.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for option, value in KEEPALIVE_OPTIONS.items():
            if hasattr(socket, option):  # not every platform has all of them
                duplicate.setsockopt(socket.IPPROTO_TCP, getattr(socket, option), value)


def detect_lost_servers(engine: Engine) -> None:
    """Make an engine discard connections to a server that is unreachable, or read-only after a failover."""

    # Such a server does not close its connections, so they still appear to be alive
    @event.listens_for(engine, "connect")
    def set_up(connection: Any, record: ConnectionPoolEntry) -> None:
        record.info[CONNECTED_AT] = time.monotonic()
        enable_keepalive(engine.dialect, driver_of(connection))

    @event.listens_for(engine, "handle_error")
    def disconnect_if_read_only(context: ExceptionContext) -> None:
        if context.connection is None or codes_of(context.original_exception).isdisjoint(REFUSES_WRITES):
            return
        # Keep a new connection, because its replacement would be read-only too
        if time.monotonic() - context.connection.info[CONNECTED_AT] >= NEW_SECONDS:
            context.is_disconnect = True
