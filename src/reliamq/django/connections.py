"""Closes Django's stale connections around each handler, as Django does around each request.

A connection is stale too if a handler has left state on its session or its wrapper. Connections are thread-local, so
each is closed in the thread that runs the handler's queries. See `reliamq.django.reuse` for those that are closed only
in Django's view.
"""

from __future__ import annotations

import inspect
import logging
import threading
import weakref
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import asynccontextmanager, contextmanager, suppress
from functools import wraps
from queue import Empty, LifoQueue
from typing import Any

from asgiref.sync import ThreadSensitiveContext
from django.db import Error, close_old_connections, connections, reset_queries, transaction

from reliamq.database.connecting.postgresql import SESSION_SETTINGS, failover_options
from reliamq.database.connecting.servers import REFUSES_WRITES
from reliamq.database.faults import codes_of
from reliamq.django.reuse import enable_reuse, keep_for_reuse
from reliamq.django.session_state import changed_connections, is_behind_pooler, report_replacement, watch_connection
from reliamq.django.tenant_switching import AttemptTenants
from reliamq.django.wrapper_state import WrapperState
from reliamq.runtime.threads import executor_of_test
from reliamq.spi import TransactionRequired

__all__ = [
    "connections_in_atomic",
    "discard_connection",
    "follow_primary",
    "fresh_connections",
    "limit_orphaned_transactions",
    "pool_size_of",
    "with_fresh_connections",
]

DEFAULT_POOL_SIZE = 4
"""The default `min_size` of psycopg's pool. Without a `max_size`, that pool does not grow."""

logger = logging.getLogger("reliamq.django")
_this_thread = threading.local()
_idle_threads: LifoQueue[ThreadPoolExecutor] = LifoQueue()
_limited_sessions: weakref.WeakSet[Any] = weakref.WeakSet()


def with_fresh_connections(function: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a sync or async handler, so that stale connections are closed before and after each call."""
    if inspect.iscoroutinefunction(function):
        return _dedicated_orm_thread()(function)

    @wraps(function)
    def handler(**arguments: object) -> object:
        with fresh_connections():
            return function(**arguments)

    return handler


@contextmanager
def fresh_connections() -> Iterator[None]:
    """Close this thread's stale connections before and after the block, and all its connections when it exits.

    Look up `connections[alias]` inside the block, because this may replace the wrapper.

    Raises:
        TransactionRequired: The block left an `atomic()` open. Its changes are rolled back.
    """
    if (executor := executor_of_test.get()) is not None:
        with AttemptTenants(executor).selected(), _connections_of_test():
            yield
        return

    _prepare_thread()
    has_succeeded = False
    try:
        yield
        _check_no_atomic()
        has_succeeded = True
    except Error as error:
        _discard_if_read_only(error)
        raise
    finally:
        _close_stale(may_reuse=has_succeeded)


@contextmanager
def _connections_of_test() -> Iterator[None]:
    """Replace `fresh_connections` in the synchronous test harness, where the connections belong to the test."""
    try:
        yield
        _check_no_atomic()
    finally:
        for connection in connections_in_atomic():
            _abandon_transaction(connection)


def _check_no_atomic() -> None:
    if aliases := [connection.alias for connection in connections_in_atomic()]:
        raise TransactionRequired(f"the handler left an atomic() open on {aliases}, so its changes are rolled back")


def follow_primary(connection: Any) -> None:
    """Make Django connect to the primary if `HOST` lists several PostgreSQL servers, unless `OPTIONS` override that."""
    if connection.vendor != "postgresql":
        return

    options = connection.settings_dict["OPTIONS"]  # the connections of all threads share this dict
    defaults = failover_options(connection.settings_dict["HOST"] or options.get("host"))
    missing = {name: value for name, value in defaults.items() if name not in options}
    if missing:
        options.update(missing)
        connection.close_pool()  # a pool keeps the options that it was created with


def pool_size_of(connection: Any) -> int | None:
    """Return the maximum size of Django's pool for a database, or None without a pool."""
    options = connection.settings_dict["OPTIONS"].get("pool")
    if not options:
        return None

    sizes: Mapping[str, int] = options if isinstance(options, Mapping) else {}
    return sizes.get("max_size") or sizes.get("min_size", DEFAULT_POOL_SIZE)


def limit_orphaned_transactions(connection: Any) -> None:
    """Make PostgreSQL end this open connection's session soon after the client machine becomes unreachable."""
    driver = connection.connection
    if connection.vendor != "postgresql" or driver in _limited_sessions:
        return

    if not is_behind_pooler(connection):
        with connection.wrap_database_errors, driver.cursor() as cursor:
            cursor.execute(SESSION_SETTINGS)
    _limited_sessions.add(driver)


def _discard_if_read_only(error: Error) -> None:
    """Discard this thread's connections if a server refused a write, as a demoted primary does.

    Django would keep them, because they still pass its health check.
    """
    if not codes_of(error.__cause__).isdisjoint(REFUSES_WRITES):
        for connection in connections.all(initialized_only=True):
            discard_connection(connection)


def connections_in_atomic() -> Sequence[Any]:
    """Return this thread's connections that are inside an `atomic()` block."""
    return [connection for connection in connections.all(initialized_only=True) if connection.in_atomic_block]


class _ThreadSentinel:
    """Detects the exit of an idle thread, whose persistent connections Django would leave open."""


def _wrapper_states() -> dict[str, WrapperState]:
    """Return the states of this thread's wrappers, by alias. Their connections are closed when the thread exits."""
    if not hasattr(_this_thread, "sentinel"):
        _this_thread.sentinel = _ThreadSentinel()
        _this_thread.states = {}
        finalizer = weakref.finalize(_this_thread.sentinel, _close_all, _this_thread.states)
        finalizer.atexit = False

    states: dict[str, WrapperState] = _this_thread.states
    return states


def _close_all(states: dict[str, WrapperState]) -> None:
    for state in states.values():
        state.connection.inc_thread_sharing()  # at process exit, this runs in a different thread
        _close(state.connection)


def discard_connection(connection: Any) -> None:
    """Close a connection that may be broken, so that its next use reconnects. Errors are only logged."""
    if executor_of_test.get() is not None:  # it has the test's transaction
        return

    if connection.vendor == "postgresql" and connection.connection is not None:
        connection.connection.close()  # Django would return it to its pool, which discards only closed connections
    _close(connection)


def _close(connection: Any) -> None:
    try:
        connection.close()
    except Error as error:
        logger.info("discarded a broken database connection: %s", error)


def _close_stale(*, may_reuse: bool = False) -> None:
    reset_queries()  # with DEBUG, each connection keeps a log of its queries
    try:
        for connection in connections_in_atomic():
            _abandon_transaction(connection)
        for connection in changed_connections():
            discard_connection(connection)
        for connection in connections.all() if may_reuse else ():
            if connection.connection is not None:
                _keep(connection)
        close_old_connections()
    except Exception:  # this must not fail an attempt whose effect may already have happened
        logger.exception("cannot close a stale database connection")


def _prepare_thread() -> None:
    """Close this thread's stale connections, and replace the wrappers that are not known to be unchanged."""
    _close_stale()

    states = _wrapper_states()
    for alias in connections:
        connection = connections[alias]
        state = states.get(alias)
        if state is not None and state.connection is connection:
            if not (changes := state.find_changes()):
                continue
            if connection.connection is not None:
                report_replacement(connection, f"connection.{changes[0]}")
        elif state is not None:  # a handler has assigned another wrapper
            _close(state.connection)

        new = connections.create_connection(alias)
        connections[alias] = new
        enable_reuse(new)
        watch_connection(new)
        states[alias] = WrapperState(new)
        _close(connection)


def _keep(connection: Any) -> None:
    if connection.vendor == "postgresql" and connection.connection in _limited_sessions:
        keep_for_reuse(connection, SESSION_SETTINGS)
    else:
        keep_for_reuse(connection)


def _abandon_transaction(connection: Any) -> None:
    """Roll back and exit the `atomic()` blocks that a handler left open. Django would never leave them by itself."""
    discard_connection(connection)
    for _ in list(connection.atomic_blocks):
        transaction.atomic(using=connection.alias).__exit__(TransactionRequired, None, None)


@asynccontextmanager
async def _dedicated_orm_thread() -> AsyncIterator[None]:
    """Reserve a thread for the block's async ORM queries, and close stale connections in that thread."""
    # The event loop's wrappers run no queries, but they too can hold a tenant. This affects only the attempt's context
    for alias in connections:
        with suppress(AttributeError):  # the context has none
            del connections[alias]

    if (executor := executor_of_test.get()) is not None:
        async with ThreadSensitiveContext(executor=AttemptTenants(executor)):
            yield
        return

    # By default all coroutines share one thread, in which one handler would close the connection of another
    thread = _acquire_thread()
    thread.submit(_prepare_thread).add_done_callback(Future.result)  # the jobs run in order; the callback logs errors
    has_succeeded = False
    try:
        async with ThreadSensitiveContext(executor=thread):
            yield
        has_succeeded = True
    except Error as error:
        thread.submit(_discard_if_read_only, error)
        raise
    finally:
        # After a timeout a query may still be running, so the thread is only released once it is idle
        thread.submit(_close_stale, may_reuse=has_succeeded).add_done_callback(lambda _: _idle_threads.put(thread))


def _acquire_thread() -> ThreadPoolExecutor:
    try:
        return _idle_threads.get_nowait()
    except Empty:
        return ThreadPoolExecutor(max_workers=1, thread_name_prefix="reliamq-django")
