"""Detects what a handler leaves on Django's connections. See `reliamq.database.session_state`."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from typing import Any

from django.db import Error, connections
from django.db.backends.signals import connection_created

from reliamq.database.connecting.servers import OTHER_PROCESS
from reliamq.database.scanner import text_of
from reliamq.database.session_state import SessionState
from reliamq.database.session_state.tracking import ChangeLog
from reliamq.django.database_url import proxy_keeps_sessions

__all__ = ["changed_connections", "is_behind_pooler", "report_replacement", "watch_connection"]

logger = logging.getLogger("reliamq.django")
_change_log = ChangeLog("a receiver of Django's connection_created signal")

LEFT_ON_POOLER = (
    "a handler left state (%s) on a session of DATABASES['%s'], which is behind a pooler such as PgBouncer. In "
    "transaction mode, other clients can get that state; limit the change to the transaction, as SET LOCAL does. "
    "If the proxy gives each connection its own session, set PROXY_KEEPS_SESSIONS to True in that entry"
)


class _Watcher:
    """An execute wrapper that stays on a Django connection, and follows it through reconnects."""

    def __init__(self) -> None:
        self.state: SessionState | None = None
        self.checked_changes: set[str] = set()

    def __call__(self, execute: Callable[..., object], sql: object, parameters: object, *more: Any) -> object:
        if self.state is not None:
            self.state.note_statement(text_of(sql, more[-1]["connection"].connection), parameters)
        return execute(sql, parameters, *more)


def watch_connection(connection: Any) -> None:
    """Begin to track the changes to the sessions of a new wrapper."""
    # Only now, so that it runs after the project's receivers, whose changes are part of the setup
    connection_created.connect(_start_tracking)
    connection.execute_wrappers.insert(0, _Watcher())  # `execute_wrapper()` removes the last one


def changed_connections() -> Iterator[Any]:
    """Yield this thread's connections that must not be reused. They must be outside a transaction."""
    for connection in connections.all(initialized_only=True):
        watcher = _watcher_of(connection)
        if watcher is None or watcher.state is None or watcher.state.driver is not connection.connection:
            continue
        if (change := watcher.state.find_change()) is None:
            continue

        if change not in watcher.checked_changes:
            watcher.checked_changes.add(change)
            _report(connection, change)
        yield connection


def report_replacement(connection: Any, change: str) -> None:
    """Warn that a connection is replaced because of a change, if its settings show that the user expects reuse."""
    settings = connection.settings_dict
    if settings["CONN_MAX_AGE"] != 0 or settings["OPTIONS"].get("pool"):
        _change_log.report(change)


def _watcher_of(connection: Any) -> _Watcher | None:
    return next((wrapper for wrapper in connection.execute_wrappers if isinstance(wrapper, _Watcher)), None)


def _start_tracking(connection: Any, **_: object) -> None:
    watcher = _watcher_of(connection)
    if watcher is not None and connection.connection is not None:
        watcher.state = SessionState(connection.connection, connection.vendor)


def _report(connection: Any, change: str) -> None:
    try:
        is_shared = is_behind_pooler(connection)
    except Error as error:
        logger.info("cannot check whether a database connection leads to a pooler: %s", error)
        is_shared = False

    if is_shared:
        logger.error(LEFT_ON_POOLER, change, connection.alias)
    else:
        report_replacement(connection, change)


def is_behind_pooler(connection: Any) -> bool:
    """Ask whether an open connection may share its server session with other clients. Raises Django's errors."""
    if connection.vendor != "postgresql" or proxy_keeps_sessions(connection.settings_dict):
        return False

    driver = connection.connection
    with connection.wrap_database_errors, driver.cursor() as cursor:
        cursor.execute(f"{OTHER_PROCESS}{driver.info.backend_pid}")
        return cursor.fetchone() is not None
