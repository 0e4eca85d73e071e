"""Closes Django's stale connections around each handler, as Django does around each request.

A connection belongs to a thread, so it is closed in the thread that runs the handler's queries.
"""

from __future__ import annotations

import inspect
import logging
import threading
import weakref
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, contextmanager
from functools import wraps
from queue import Empty, LifoQueue
from typing import Any

from asgiref.sync import ThreadSensitiveContext
from django.db import Error, close_old_connections, connections, reset_queries, transaction

from reliamq.database.connecting import REFUSES_WRITES
from reliamq.database.faults import codes_of
from reliamq.database.postgresql import failover_options, session_settings
from reliamq.spi import TransactionRequired

__all__ = [
    "follow_primary",
    "fresh_connections",
    "give_up",
    "in_transactions",
    "limit_orphaned_transactions",
    "with_fresh_connections",
]

logger = logging.getLogger("reliamq.django")
_this_thread = threading.local()
_idle_threads: LifoQueue[ThreadPoolExecutor] = LifoQueue()
_limited_sessions: weakref.WeakSet[Any] = weakref.WeakSet()


def with_fresh_connections(function: Callable[..., Any]) -> Callable[..., Any]:
    """Return a handler, async or not, that calls `function`, and closes stale connections before and after."""
    if inspect.iscoroutinefunction(function):
        return _in_a_thread_for_queries()(function)

    @wraps(function)
    def handler(**arguments: object) -> object:
        with fresh_connections():
            return function(**arguments)

    return handler


@contextmanager
def fresh_connections() -> Iterator[None]:
    """Close the stale connections of this thread before and after the block, and all of them when the thread ends.

    Raises TransactionRequired if the block leaves an `atomic()` open, because its changes are rolled back.
    """
    if not hasattr(_this_thread, "life"):
        _this_thread.life = _Life()
        weakref.finalize(_this_thread.life, _close_all, connections.all()).atexit = False
    _close_stale()
    try:
        yield
        if aliases := [one.alias for one in in_transactions()]:
            raise TransactionRequired(f"the handler left an atomic() open on {aliases}, so its changes are rolled back")
    except Error as error:
        _leave_demoted_primary(error)
        raise
    finally:
        _close_stale()


def follow_primary(connection: Any) -> None:
    """Make Django connect to the primary if `HOST` lists several PostgreSQL servers and `OPTIONS` do not choose."""
    if connection.vendor != "postgresql":
        return

    options = connection.settings_dict["OPTIONS"]  # the connections of all threads share this dict
    defaults = failover_options(connection.settings_dict["HOST"] or options.get("host"))
    missing = {name: value for name, value in defaults.items() if name not in options}
    if missing:
        options.update(missing)
        connection.close_pool()  # a pool keeps the options that it was created with


def limit_orphaned_transactions(connection: Any) -> None:
    """Have PostgreSQL end the session of an open connection soon after this machine has become unreachable."""
    driver = connection.connection
    if connection.vendor != "postgresql" or driver in _limited_sessions:
        return

    with connection.wrap_database_errors, driver.cursor() as cursor:
        cursor.execute(session_settings(driver.info.backend_pid))
    _limited_sessions.add(driver)


def _leave_demoted_primary(error: Error) -> None:
    """Give up this thread's connections if a server refused a write, because they still look healthy to Django."""
    if not codes_of(error.__cause__).isdisjoint(REFUSES_WRITES):
        for connection in connections.all(initialized_only=True):
            give_up(connection)


def in_transactions() -> Sequence[Any]:
    """Return the connections of this thread that are inside an `atomic()`."""
    return [one for one in connections.all(initialized_only=True) if one.in_atomic_block]


class _Life:
    """Lives as long as its thread.  Idle threads end, and Django would leave their lasting connections open."""


def _close_all(of_a_thread: Sequence[Any]) -> None:
    for connection in of_a_thread:
        connection.inc_thread_sharing()  # when the process ends, another thread calls this
        _close(connection)


def give_up(connection: Any) -> None:
    """Close a connection that may be broken, so that its next use makes a new one.  Errors are only logged."""
    if connection.vendor == "postgresql" and connection.connection is not None:
        connection.connection.close()  # Django would return it to its pool, which discards only closed connections
    _close(connection)


def _close(connection: Any) -> None:
    try:
        connection.close()
    except Error as error:
        logger.info("a broken connection to the database was given up: %s", error)


def _close_stale() -> None:
    reset_queries()  # with DEBUG, each connection remembers its statements
    try:
        for connection in in_transactions():
            _abandon_transaction(connection)
        close_old_connections()
    except Exception:  # it must not fail an attempt, whose effect may have happened
        logger.exception("a stale connection to the database could not be closed")


def _abandon_transaction(connection: Any) -> None:
    """Roll back and end the blocks that a handler left open.  Django would keep the connection in them for ever."""
    give_up(connection)
    for _ in list(connection.atomic_blocks):
        transaction.atomic(using=connection.alias).__exit__(TransactionRequired, None, None)


@asynccontextmanager
async def _in_a_thread_for_queries() -> AsyncIterator[None]:
    """Give the async ORM a thread that no other handler uses meanwhile, and close stale connections there."""
    # By default all coroutines share one thread, where a handler would close the connection of another
    thread = _idle_thread()
    thread.submit(_close_stale)  # a thread does its work in order, so nobody has to wait for this
    try:
        async with ThreadSensitiveContext(executor=thread):
            yield
    except Error as error:
        thread.submit(_leave_demoted_primary, error)
        raise
    finally:  # after a timeout a query may still run there
        thread.submit(_close_stale).add_done_callback(lambda _: _idle_threads.put(thread))


def _idle_thread() -> ThreadPoolExecutor:
    try:
        return _idle_threads.get_nowait()
    except Empty:
        return ThreadPoolExecutor(max_workers=1, thread_name_prefix="reliamq-django")
