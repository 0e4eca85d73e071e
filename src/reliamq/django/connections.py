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

from reliamq.spi import TransactionRequired

__all__ = ["fresh_connections", "give_up", "in_transactions", "with_fresh_connections"]

logger = logging.getLogger("reliamq.django")
_this_thread = threading.local()
_idle_threads: LifoQueue[ThreadPoolExecutor] = LifoQueue()


def with_fresh_connections(function: Callable[..., Any]) -> Callable[..., Any]:
    """Return a handler, async or not, that calls ``function``, and closes stale connections before and after."""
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

    Raises TransactionRequired if the block leaves an ``atomic()`` open, because its changes are rolled back.
    """
    if not hasattr(_this_thread, "life"):
        _this_thread.life = _Life()
        weakref.finalize(_this_thread.life, _close_all, connections.all()).atexit = False
    _close_stale()
    try:
        yield
        if aliases := [one.alias for one in in_transactions()]:
            raise TransactionRequired(f"the handler left an atomic() open on {aliases}, so its changes are rolled back")
    finally:
        _close_stale()


def in_transactions() -> Sequence[Any]:
    """Return the connections of this thread that are inside an ``atomic()``."""
    return [one for one in connections.all(initialized_only=True) if one.in_atomic_block]


class _Life:
    """Lives as long as its thread.  Idle threads end, and Django would leave their lasting connections open."""


def _close_all(of_a_thread: Sequence[Any]) -> None:
    for connection in of_a_thread:
        connection.inc_thread_sharing()  # when the process ends, another thread calls this
        give_up(connection)


def give_up(connection: Any) -> None:
    """Close a connection that may be broken, so that its next use makes a new one.  Errors are only logged."""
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
    finally:  # after a timeout a query may still run there
        thread.submit(_close_stale).add_done_callback(lambda _: _idle_threads.put(thread))


def _idle_thread() -> ThreadPoolExecutor:
    try:
        return _idle_threads.get_nowait()
    except Empty:
        return ThreadPoolExecutor(max_workers=1, thread_name_prefix="reliamq-django")
