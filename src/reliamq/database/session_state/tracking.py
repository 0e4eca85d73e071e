"""Tracks the changes to one connection, for any pool: native, SQLAlchemy's or Django's."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable
from typing import Any

from reliamq.database.session_state.statements import find_session_change

__all__ = ["COMMIT_AND_HOLD", "ChangeLog", "SessionState"]

logger = logging.getLogger("reliamq.database")

COMMIT_AND_HOLD = "COMMIT AND CHAIN"
"""Commits, and begins another transaction. PgBouncer discards a server connection if its client leaves in one."""

REPORTED_SETTINGS = ("search_path", "TimeZone")
"""PostgreSQL tells the client when these change, even in a stored function. `search_path` needs version 18."""
ATTRIBUTES = ("row_factory", "cursor_factory", "cursorclass")
REGISTRATIONS: dict[str, str | None] = {
    # asyncpg
    "set_type_codec": None,
    "set_builtin_type_codec": None,
    "reset_type_codec": None,
    "add_listener": None,
    "add_log_listener": "remove_log_listener",
    "add_query_logger": "remove_query_logger",
    "add_termination_listener": "remove_termination_listener",
    # psycopg
    "register_dumper": None,
    "register_loader": None,
    "add_notice_handler": "remove_notice_handler",
    "add_notify_handler": "remove_notify_handler",
    # MySQL and SQLite
    "select_db": None,
    "create_function": None,
    "create_aggregate": None,
    "create_window_function": None,
    "create_collation": None,
}
"""The drivers' methods that change a connection, each with the method that undoes the change."""


class SessionState:
    """Detects how a connection differs from its state at the creation of this object.

    Args:
        driver: The driver's connection, completely set up and outside a transaction.
        dialect: SQLAlchemy's name for the database.
        is_behind_pooler: Whether the connection leads to a pooler such as PgBouncer.
    """

    def __init__(self, driver: Any, dialect: str, *, is_behind_pooler: bool = False) -> None:
        self.driver = driver
        self._dialect = dialect
        self._is_behind_pooler = is_behind_pooler
        self._statement_change: str | None = None

        self._read_setting = _setting_reader(driver)
        self._settings = {name: value for name in REPORTED_SETTINGS if (value := self._read_setting(name)) is not None}
        self._attributes = {name: getattr(driver, name) for name in ATTRIBUTES if hasattr(driver, name)}

        self._registrations = Counter[str]()
        self._count_registrations(driver)
        self._count_registrations(getattr(driver, "adapters", None))

    def note_statement(self, text: str, parameters: object = None) -> None:
        """Inspect SQL text that is about to be executed."""
        if self._statement_change is None:
            self._statement_change = find_session_change(text, self._dialect, parameters)

    @property
    def taints_pooler(self) -> bool:
        """Whether the end of the transaction would pass a changed server connection to a pooler's other clients.

        In that case, commit with `COMMIT_AND_HOLD` and close the connection. To roll back, only close it.
        """
        return self._is_behind_pooler and self._statement_change is not None

    @property
    def has_listeners(self) -> bool:
        """Whether a callback has been added to the driver. Unlike an adapter, it would run twice if added again."""
        return any(count for name, count in self._registrations.items() if name.startswith("add_"))

    def find_change(self) -> str | None:
        """Describe a change, or return None if the connection can be reused. Call this outside a transaction."""
        if self._statement_change is not None:
            return self._statement_change

        for name, count in self._registrations.items():
            if count:
                return f"{name}()"
        for name, value in self._settings.items():
            if self._read_setting(name) not in (value, None):
                return f"the setting {name}"
        for name, value in self._attributes.items():
            if getattr(self.driver, name) is not value:
                return name
        return None

    def _count_registrations(self, target: Any) -> None:
        # The drivers have no event for these calls, and no public way to list what is registered. A subclass cannot
        # count them, because Django creates its own connections, and psycopg its own `adapters`
        if not hasattr(target, "__dict__"):  # a class in C
            return

        for name, undo in REGISTRATIONS.items():
            if hasattr(target, name):
                setattr(target, name, _CountedMethod(getattr(target, name), self._registrations, name, 1))
                if undo is not None:
                    setattr(target, undo, _CountedMethod(getattr(target, undo), self._registrations, name, -1))


class _CountedMethod:
    """A bound method whose calls add `step` to a count."""

    def __init__(self, method: Callable[..., Any], counts: Counter[str], key: str, step: int) -> None:
        # Django's pool presents the same connection as new at each checkout
        self._method: Callable[..., Any] = method._method if isinstance(method, _CountedMethod) else method
        self._counts = counts
        self._key = key
        self._step = step

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        self._counts[self._key] += self._step
        return self._method(*args, **kwargs)


def _setting_reader(driver: Any) -> Callable[[str], object]:
    """Return a function that reads a setting as the server last reported it, or None. It does no I/O."""
    if hasattr(driver, "get_settings"):  # asyncpg
        settings = driver.get_settings()
        return lambda name: getattr(settings, name, None)
    if hasattr(driver, "pgconn"):  # psycopg
        return lambda name: None if driver.closed else driver.pgconn.parameter_status(name.encode())
    return lambda _name: None


class ChangeLog:
    """Warns once about each kind of change for which a pool replaces a connection.

    Args:
        hook: Where the user can set up new connections.
    """

    def __init__(self, hook: str = "@app.on_connect") -> None:
        self._hook = hook
        self._reported: set[str] = set()

    def report(self, change: str) -> None:
        """Log a result of `SessionState.find_change`, unless it has been logged before."""
        if change not in self._reported:
            self._reported.add(change)
            logger.warning(
                "replacing a database connection, because a transaction left state on it (%s). Reconnecting is slow; "
                "limit the change to the transaction, as SET LOCAL does, or make it for all connections in %s",
                change,
                self._hook,
            )
