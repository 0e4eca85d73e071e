"""All of reliamq's uses of SQLAlchemy's private and undocumented names.

None has a public equivalent. `has_listeners` and `raise_as_statement_error` make `reliamq.database.inserts.direct`
possible, and the others are needed for correctness. `pyproject.toml` has an upper bound on SQLAlchemy for them, and
`tests/core/database/test_private_names.py` fails if one of them disappears.
"""

from __future__ import annotations

from asyncio import CancelledError
from collections.abc import Callable, Coroutine, Iterable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, NoReturn

from sqlalchemy import Connection, Dialect, Engine, QueuePool
from sqlalchemy.exc import DBAPIError
from sqlalchemy.pool import ConnectionPoolEntry
from sqlalchemy.util import await_only, greenlet_spawn
from sqlalchemy.util.queue import Empty

from reliamq.database.dialect_hooks import wrap_method
from reliamq.runtime.tracers import is_unsampled_sentry_listener

if TYPE_CHECKING:  # an engine does not need the ORM
    from sqlalchemy.orm import Mapper, Session

__all__ = [
    "BufferedAsyncCursor",
    "await_in_listener",
    "cache_flush_tables",
    "empty_entry",
    "engine_isolation_level",
    "flush_last",
    "has_listeners",
    "has_session_listener",
    "is_flushing",
    "prefer_open_entries",
    "raise_as_statement_error",
    "run_in_greenlet",
    "wrap_isolation_errors",
]


def await_in_listener[T](coroutine: Coroutine[Any, Any, T]) -> T:
    """Await a coroutine from a synchronous event listener of an async engine."""
    # The public `AdaptedConnection.run_async` needs a connection, which a `do_connect` listener does not have yet
    return await_only(coroutine)


async def run_in_greenlet[T](function: Callable[..., T], /, *arguments: Any) -> T:
    """Call a synchronous function that uses the DB-API connections of an async engine."""
    # The public `AsyncConnection.run_sync` needs a checkout, which would keep a connection open
    return await greenlet_spawn(function, *arguments)


class BufferedAsyncCursor:
    """Presents a synchronous driver's cursor to an async engine, for the test harness."""

    def __init__(self, cursor: Any) -> None:
        self._cursor = cursor

    def __getattr__(self, name: str) -> Any:
        return getattr(self._cursor, name)

    async def _async_soft_close(self) -> None:
        """SQLAlchemy awaits this after each statement, and then expects to fetch the rows without awaiting."""
        # `tests/integrations/testing/test_sync_stage.py` fails if this name changes


def empty_entry(entry: Any) -> None:
    """Make a `ConnectionPoolEntry` reconnect at its next checkout. The caller closes its previous connection."""
    # The public `close` and `invalidate` suspend, during which the entry could be checked out or the task cancelled
    entry.dbapi_connection = None


def prefer_open_entries(pool: QueuePool) -> None:
    """Make a LIFO pool hand out its open connections before the entries that would have to connect."""
    # An entry that has failed to connect returns to the top, so it would hide the open ones while the server is full
    entries: list[ConnectionPoolEntry] = []
    with suppress(Empty):
        while True:
            entries.insert(0, pool._pool.get(block=False))

    for entry in sorted(entries, key=lambda entry: entry.dbapi_connection is not None):
        pool._pool.put(entry, block=False)


def engine_isolation_level(dialect: Dialect) -> str | None:
    """Return the `isolation_level` that was passed to `create_engine`, or None."""
    # The public alternatives need a connection, but `outbox.add` must refuse autocommit without opening one
    return getattr(dialect, "_on_connect_isolation_level", None)


def has_listeners(connection: Connection) -> bool:
    """Return whether code other than reliamq's may have a listener that needs to see a connection's next statement."""
    # The public `event.contains` only finds a given function
    if connection._has_events or connection.engine._has_events:  # they stay true after a listener is removed
        events = connection.dispatch
        # Sentry adds a pair of listeners. SQLAlchemy wraps the first, so only the second can be recognized
        unneeded = sum(map(is_unsampled_sentry_listener, events.after_cursor_execute))
        on_cursor = max(len(events.before_cursor_execute), len(events.after_cursor_execute))
        if on_cursor > unneeded or events.before_execute or events.after_execute:
            return True

    return _has_foreign(connection.dialect.dispatch.do_execute)


def has_session_listener(session: Session, name: str) -> bool:
    """Return whether code other than reliamq's listens for an event of a session."""
    return _has_foreign(getattr(session.dispatch, name))


def _has_foreign(listeners: Iterable[object]) -> bool:
    return any(not str(getattr(listener, "__module__", "")).startswith("reliamq.") for listener in listeners)


def raise_as_statement_error(connection: Connection, error: BaseException) -> NoReturn:
    """Handle an exception from the driver connection as if `Connection.execute` had caught it. Call this in `except`.

    It wraps a driver's error, calls the `handle_error` listeners, and invalidates a lost or interrupted connection.
    """
    connection._handle_dbapi_exception(error, None, None, None, None)


def wrap_isolation_errors(engine: Engine) -> None:
    """Replace a connection that breaks while its isolation level is set, or is reset on its return to the pool.

    On MySQL, both take round trips. If one fails, SQLAlchemy raises the driver's own error, which callers do not
    recognize as an outage, and leaves the connection checked out.
    """
    driver_error = engine.dialect.loaded_dbapi.Error

    def set_or_invalidate(default: Callable[..., None], connection: Connection, characteristics: Any) -> None:
        try:
            default(connection, characteristics)
        except driver_error as error:
            connection.invalidate(error)
            raise DBAPIError.instance(None, None, error, driver_error, connection_invalidated=True) from error
        except CancelledError as error:  # the server's reply is still unread
            connection.invalidate(error)
            raise

        pooled: Any = connection.connection
        record = pooled._connection_record
        reset = record.finalize_callback.pop()
        record.finalize_callback.append(partial(reset_or_invalidate, reset, record))

    def reset_or_invalidate(reset: Callable[[Any], None], record: ConnectionPoolEntry, dbapi_connection: Any) -> None:
        try:
            reset(dbapi_connection)
        except driver_error as error:  # the pool logs it. Raising would report a committed transaction as failed
            record.invalidate(error)

    wrap_method(engine.dialect, "_set_connection_characteristics", set_or_invalidate)


def is_flushing(session: Session) -> bool:
    """Return whether the caller runs within a flush of the session, as one of its listeners does."""
    return session._flushing


def flush_last(mapper: Mapper[Any]) -> None:
    """Make a flush write the tables of this mapper after all unrelated tables."""
    # A flush orders unrelated mappers by this key, which defaults to the qualified class name
    mapper._sort_key = "~"


def cache_flush_tables(mapper: Mapper[Any]) -> None:
    """Compute and cache the tables that a flush writes for this mapper's class hierarchy.

    Call this under the lock that serializes the mapping of subclasses. If a flush in another thread filled the cache
    while the next subclass is being mapped, the cache could miss that subclass's table.
    """
    _ = mapper.base_mapper._sorted_tables
