"""Lets a worker's handlers share PostgreSQL connections that Django would close, because `CONN_MAX_AGE` is 0.

After a successful handler, the driver's connection is taken from Django and reset. For Django it is then closed. When
Django next connects, in any thread, it gets that connection as a new one. So it applies its time zone and its role, and
sends `connection_created`, exactly as without reuse.

Only speed depends on this. If Django or psycopg does not work as assumed here, each handler gets a new connection.
"""

from __future__ import annotations

import asyncio
import logging
import os
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from reliamq.database.scanner import text_of
from reliamq.django.database_url import proxy_keeps_sessions
from reliamq.django.session_reset import ATTRIBUTES, ReusableSession

__all__ = ["enable_reuse", "keep_for_reuse", "reusing_connections"]

logger = logging.getLogger("reliamq.django")

MAX_AGE_SECONDS = 10.0
"""How long a connection serves. So an idle worker holds none, and changes to DNS or to a role soon take effect."""
EXPIRY_INTERVAL_SECONDS = 1.0


class _Pool:
    """The idle connections of one worker, for all aliases. Each is stored with the settings that opened it.

    Attributes:
        process: The id of the worker's process. A child that a handler forks must not use the same sockets.
        unresettable: The aliases whose sessions cannot be reset.
    """

    def __init__(self, size: int) -> None:
        self.process = os.getpid()
        self.unresettable: set[str] = set()
        self._size = size
        self._idle: list[tuple[object, ReusableSession]] = []  # the most recently used is last
        self._lock = threading.Lock()

    def take(self, settings: object) -> ReusableSession | None:
        """Remove and return the most recently used connection that has these settings, if it is still usable."""
        with self._lock:
            matches = [index for index, (own, _) in enumerate(self._idle) if own == settings]
            if not matches:
                return None
            _, session = self._idle.pop(matches[-1])

        if not _is_expired(session) and session.is_usable():
            return session
        session.driver.close()  # the others are not tried, because each could take until its deadline
        return None

    def put(self, settings: object, session: ReusableSession) -> None:
        with self._lock:
            self._idle.append((settings, session))
        self.trim()

    def trim(self) -> None:
        """Close the connections that have expired, and the least recently used ones that exceed the size."""
        with self._lock:
            idle = self._idle
            self._idle = []
            for settings, session in reversed(idle):
                if _is_expired(session) or len(self._idle) >= self._size:
                    session.driver.close()
                else:
                    self._idle.insert(0, (settings, session))

    def close(self) -> None:
        """Close the idle connections, and those that late threads return."""
        self._size = 0
        self.trim()


_pools: list[_Pool] = []  # one for each running worker; the handlers of all of them use the first


@contextmanager
def reusing_connections(size: int) -> Iterator[None]:
    """Keep up to `size` idle connections during the block, which must run in an event loop."""
    pool = _Pool(size)
    loop = asyncio.get_running_loop()
    timer: asyncio.TimerHandle

    def close_expired() -> None:
        nonlocal timer
        timer = loop.call_later(EXPIRY_INTERVAL_SECONDS, close_expired)
        pool.trim()

    timer = loop.call_later(EXPIRY_INTERVAL_SECONDS, close_expired)
    _pools.append(pool)
    try:
        yield
    finally:
        _pools.remove(pool)
        timer.cancel()
        pool.close()


class _Connector:
    """Replaces `get_new_connection` on one of Django's connections, and is also one of its execute wrappers."""

    def __init__(self, connection: Any) -> None:
        self._connection = connection
        self._session: ReusableSession | None = None
        self._settings: object = None

    def __call__(self, execute: Callable[..., object], sql: object, *more: Any) -> object:
        if self._session is not None:
            self._session.note_statement(text_of(sql, self._session.driver), more[-1]["cursor"].cursor)
        return execute(sql, *more)

    def connect(self, *args: Any, **kwargs: Any) -> Any:
        """Return an idle connection, or else a new one. Like Django's method, this also sets `isolation_level`."""
        connection = self._connection
        self._session = None
        pool = _current_pool()
        is_known_call = len(args) == 1 and isinstance(args[0], Mapping) and not kwargs
        if pool is None or not is_known_call or connection.alias in pool.unresettable or not _may_reuse(connection):
            return type(connection).get_new_connection(connection, *args, **kwargs)

        # A backend may generate a new password for each connection
        (parameters,) = args
        self._settings = (connection.alias, {**parameters, "password": None}, dict(connection.settings_dict["OPTIONS"]))
        self._session = pool.take(self._settings)
        if self._session is None:
            return self._open(pool, parameters)

        driver = self._session.driver
        connection.isolation_level = driver.isolation_level or connection.Database.IsolationLevel.READ_COMMITTED
        return driver

    def _open(self, pool: _Pool, parameters: Mapping[str, Any]) -> Any:
        """Open a connection with Django's method. Turn reuse off if `connect` could not stand in for that method."""
        connection = self._connection
        before = dict(vars(connection))
        driver = type(connection).get_new_connection(connection, parameters)
        changed = {name for name, value in vars(connection).items() if name not in before or before[name] is not value}
        missing = {name for name in ATTRIBUTES if not hasattr(driver, name)}

        if unexpected := sorted((changed - {"isolation_level"}) | missing):
            logger.info("connections are not reused, because Django or psycopg has changed its use of %s", unexpected)
            pool.unresettable.add(connection.alias)
        else:
            self._session = ReusableSession(driver)
        return driver

    def keep(self, setup: list[str]) -> None:
        """See `keep_for_reuse`."""
        connection = self._connection
        session = self._session
        pool = _current_pool()
        if pool is None or session is None or session.driver is not connection.connection:
            return
        if _is_expired(session) or not session.is_unchanged:
            return

        if session.is_resettable is None:
            session.check_resettable(has_own_session=proxy_keeps_sessions(connection.settings_dict))
        if session.is_resettable is False:
            pool.unresettable.add(connection.alias)

        if zone := connection.timezone_name:  # saves Django's own round trip
            setup = ["SET TIME ZONE '{}'".format(zone.replace("'", "''")), *setup]
        if session.is_resettable and session.reset(*setup):
            self._session = None
            connection.connection = None
            pool.put(self._settings, session)
        connection.close()  # also without a connection, because a backend may clear its own state there


def enable_reuse(connection: Any) -> None:
    """Let a new wrapper take idle connections."""
    if connection.vendor == "postgresql":
        connector = _Connector(connection)
        connection.execute_wrappers.insert(0, connector)  # `execute_wrapper()` removes the last one
        connection.get_new_connection = connector.connect


def keep_for_reuse(connection: Any, *setup: str) -> None:
    """Close a connection for Django, and keep the driver's connection. Do nothing if that cannot be reused.

    Args:
        connection: One of Django's connections, outside `atomic()`.
        setup: Statements to execute after the reset.
    """
    if (connector := _connector_of(connection)) is not None:
        connector.keep(list(setup))


def _may_reuse(connection: Any) -> bool:
    options = connection.settings_dict["OPTIONS"]
    return (
        connection.settings_dict["CONN_MAX_AGE"] == 0
        and not options.get("pool")
        and options.get("prepare_threshold") is None  # psycopg would not notice that the reset deallocates them
        and connection.Database.__name__ == "psycopg"  # changes to a connection of psycopg2 cannot be tracked
        and type(connection).get_new_connection.__module__.startswith("django.")  # a reset could undo another's setup
    )


def _connector_of(connection: Any) -> _Connector | None:
    return next((wrapper for wrapper in connection.execute_wrappers if isinstance(wrapper, _Connector)), None)


def _current_pool() -> _Pool | None:
    return next((pool for pool in _pools.copy() if pool.process == os.getpid()), None)


def _is_expired(session: ReusableSession) -> bool:
    return time.monotonic() - session.opened_at >= MAX_AGE_SECONDS
