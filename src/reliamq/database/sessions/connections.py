"""Protects a transaction on the application's own engine, and refuses writes that could not be atomic with it.

The listeners are global, because adding one to an engine is not safe while the application is using that engine.
"""

from __future__ import annotations

from typing import Any
from weakref import WeakSet

from sqlalchemy import URL, Connection, Dialect, Engine, event
from sqlalchemy.pool import ConnectionPoolEntry, Pool

from reliamq.database.connecting.postgresql import SESSION_SETTINGS
from reliamq.database.connecting.servers import POSTGRESQL_DRIVERS, announced_process, enable_keepalive, info_of
from reliamq.database.driver_connections import require_transactional_connection
from reliamq.database.fence.statements import may_write
from reliamq.database.fence.watch import active_watches
from reliamq.database.safeguards.replication import check_every_commit, checks_every_commit
from reliamq.database.session_state.tracking import ChangeLog, SessionState
from reliamq.database.sessions.engines import STATE, protect_pooler, replace_if_changed
from reliamq.database.sqlite.configuration import handler_connection
from reliamq.spi import TransactionRequired

__all__ = [
    "allow_only_reads",
    "is_application_engine",
    "is_on_same_database",
    "note_application_engine",
    "prepare_for_handler",
    "prepare_transaction",
]

SECOND_BIND = (
    "the session writes to a second bind, which cannot commit atomically with the outbox and the inbox; add a message "
    'to the outbox, and write to that database in a handler with effects="lease". If it is the same database, make its '
    "engine the bind= of the sessionmaker in app.use_sessions"
)

DEFAULT_PORTS = {"postgresql": 5432, "mysql": 3306, "mariadb": 3306}

# Keys in `ConnectionPoolEntry.info`
HAS_KEEPALIVE = "reliamq_has_keepalive"
HANDLER_DIALECT = "reliamq_handler_dialect"  # present while a handler has the connection
HAS_SERVER_SETTINGS = "reliamq_has_server_settings"
IS_BEHIND_PROXY = "reliamq_is_behind_proxy"

TCP_SETTINGS = f"SELECT * FROM ({SESSION_SETTINGS}) AS changed WHERE inet_client_addr() IS NOT NULL"  # noqa: S608
"""On a Unix socket, these settings always read as zero."""

_dialects: WeakSet[Dialect] = WeakSet()  # an engine shares its dialect with the results of `execution_options()`
_read_only: WeakSet[Connection] = WeakSet()
_change_log = ChangeLog("a listener for the engine's 'connect' event")


def note_application_engine(engine: Engine) -> None:
    """Remember the engine of a sessionmaker in `use_sessions`."""
    _dialects.add(engine.dialect)


def is_application_engine(bind: Engine | Connection | None) -> bool:
    """Return whether a bind is such an engine, as opposed to reliamq's own or to a test's connection."""
    return isinstance(bind, Engine) and bind.dialect in _dialects


def prepare_transaction(connection: Connection) -> None:
    """Do for one transaction what reliamq's own engines do for all. Raises TransactionRequired in autocommit mode."""
    driver: Any = connection.connection.driver_connection
    require_transactional_connection(connection)
    if not is_application_engine(connection.engine):
        return

    # The driver would begin only at the first write, and releasing a savepoint from before that would commit
    if connection.dialect.name == "sqlite" and not driver.in_transaction:
        connection.exec_driver_sql("BEGIN IMMEDIATE")

    if not checks_every_commit(connection.engine):
        check_every_commit(connection.engine)
    if HAS_KEEPALIVE not in connection.info:
        enable_keepalive(connection.dialect, driver)
        connection.info[HAS_KEEPALIVE] = True


def prepare_for_handler(connection: Connection) -> None:
    """Have the server detect a lost worker, and the pool replace the connection if the handler leaves state on it."""
    info = connection.info
    dialect = connection.dialect
    driver = connection.connection.driver_connection

    if dialect.driver in POSTGRESQL_DRIVERS and not info.get(HAS_SERVER_SETTINGS):
        process = connection.exec_driver_sql("SELECT pg_backend_pid()").scalar()
        info[IS_BEHIND_PROXY] = process != announced_process(dialect.driver, driver)
        # A rollback undoes the settings, so they are known to last only when a later transaction finds nothing to set
        info[HAS_SERVER_SETTINGS] = info[IS_BEHIND_PROXY] or not connection.exec_driver_sql(TCP_SETTINGS).all()
        protect_pooler(dialect)

    info[STATE] = SessionState(driver, dialect.name, is_behind_pooler=info.get(IS_BEHIND_PROXY, False))
    info[HANDLER_DIALECT] = dialect
    handler_connection.set(connection)


def is_on_same_database(bind: Engine | Connection | None, connection: Connection) -> bool:
    """Return whether a bind is an engine whose URL names the database of a connection."""
    return isinstance(bind, Engine) and _address_of(bind.url) == _address_of(connection.engine.url)


def _address_of(url: URL) -> tuple[object, ...]:
    backend = url.get_backend_name()
    host = "localhost" if url.host in ("127.0.0.1", "::1") else url.host
    return backend, host, url.port or DEFAULT_PORTS.get(backend), url.database, url.query.get("host")


def allow_only_reads(connection: Connection) -> None:
    """Refuse writes on the connection to a session's second bind."""
    _read_only.add(connection)


@event.listens_for(Engine, "do_execute")
@event.listens_for(Engine, "do_executemany")
def _check_statement(_cursor: object, statement: str, parameters: object, context: Any) -> None:
    if context is None:
        return

    connection = context.root_connection
    watches = active_watches()
    if connection in _read_only and may_write(statement, connection.dialect.name):
        for watch in watches:
            if watch.is_retried:
                watch.refuse(SECOND_BIND)
        raise TransactionRequired(SECOND_BIND)

    if connection.dialect not in _dialects:
        watches = watches and tuple(watch for watch in watches if watch.watches(connection))
        if not watches:
            return

    if (state := info_of(connection, STATE)) is not None:
        state.note_statement(statement, parameters)
    for watch in watches:
        if connection is not watch.connection:
            watch.check_other_statement(statement, connection)


@event.listens_for(Engine, "do_execute_no_params")
def _check_plain_statement(cursor: object, statement: str, context: Any) -> None:
    _check_statement(cursor, statement, (), context)


@event.listens_for(Pool, "checkin")
def _check_state(_connection: object, entry: ConnectionPoolEntry) -> None:
    if (dialect := entry.info.pop(HANDLER_DIALECT, None)) is not None:
        replace_if_changed(dialect, entry, entry.info.pop(STATE), _change_log)
