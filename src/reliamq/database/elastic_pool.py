"""Keeps the pool of a SQLAlchemy engine as small as its load allows.

SQLAlchemy never closes an idle connection, and opens another one whenever two uses overlap, however briefly.
"""

from __future__ import annotations

import asyncio
import logging
import math
import threading
import time
from collections.abc import Callable
from typing import Any, cast

import anyio
from sqlalchemy import Engine, QueuePool, event
from sqlalchemy.exc import TimeoutError as PoolTimeout
from sqlalchemy.pool import ConnectionPoolEntry, PoolProxiedConnection

from reliamq.database.connecting.server_limit import WAIT_SECONDS, log_wait, retry_while_full
from reliamq.database.dialect_hooks import wrap_method
from reliamq.database.native.blocking import run_blocking, sleep_blocking
from reliamq.database.sqlalchemy_internals import await_in_listener, empty_entry, prefer_open_entries, run_in_greenlet
from reliamq.parts.closing import close_in_time
from reliamq.runtime.pool_growth import PoolGrowth, TaskQueue, ThreadQueue
from reliamq.runtime.priority import has_job_priority, may_wait_for_jobs

__all__ = ["ELASTIC_POOL", "ElasticPool"]

logger = logging.getLogger("reliamq.database")

GROWTH_DELAY_SECONDS = 2.0
ELASTIC_POOL = "reliamq_elastic_pool"
"""The execution option with which an engine offers its pool's `defer_return`."""


class _GreenletQueue(TaskQueue):
    """Waits in the synchronous checkout of an async engine."""

    async def wait_until(self, is_ready: Callable[[], bool]) -> None:
        await_in_listener(super().wait_until(is_ready))


class ElasticPool:
    """Controls the size of an engine's `QueuePool`.

    Args:
        engine: An engine that has not connected yet. For an async engine, pass its `sync_engine`.
        waits_for_server: Whether a checkout waits for a full server even if the pool has no connection to wait for.

    Attributes:
        soft_limit: Beyond this many connections, checkouts queue for a free one, and the pool grows only when there
            has been no checkout for two seconds. It then opens one connection at a time, and pauses for as long as that
            took, because connecting costs an overloaded server far more than a query. Only maintenance jobs and work
            of low priority wait for the connection of a job. None means no wait. Only an async engine can have a limit.
        may_defer_returns: Whether `defer_return` has any effect. It is not for a pool with a `soft_limit`.
    """

    def __init__(self, engine: Engine, *, waits_for_server: bool = False) -> None:
        self.soft_limit: int | None = None
        self.may_defer_returns = False

        self._dialect = engine.dialect
        self._waits_for_server = waits_for_server
        self._lock = threading.Lock()
        self._returned_at: dict[ConnectionPoolEntry, float] = {}  # for each open connection; infinite while in use
        self._pending_checkouts = 0
        self._pending_connects = 0
        self._waiting_users = 0
        self._deferred: tuple[PoolProxiedConnection, Callable[[PoolProxiedConnection], None]] | None = None
        self._last_checkout_at = -math.inf
        self._may_connect_at = -math.inf
        self._held_by_jobs: set[ConnectionPoolEntry] = set()
        self._queue = asyncio.Lock()
        self._job_queue = asyncio.Lock()
        self._next_change: asyncio.Event | None = None

        queue = _GreenletQueue() if engine.dialect.is_async else ThreadQueue()
        self._growth = PoolGrowth(self, queue, seconds=WAIT_SECONDS, report=log_wait, unrelated=(PoolTimeout,))

        self._engine = engine
        self._attach()
        event.listen(engine, "checkout", self._note_checkout)
        event.listen(engine, "checkin", self._note_return)
        event.listen(engine, "close", self._forget)
        event.listen(engine, "detach", self._forget)

    def _attach(self) -> None:
        self._pool = cast("QueuePool", self._engine.pool)
        # The first event of a checkout comes after the pool has decided to grow. A pool subclass would have to be
        # chosen in `open_engine`, where it would either be a public option or slow down every engine's checkouts
        wrap_method(self._pool, "connect", self._check_out_or_wait)

    def has_open(self) -> bool:
        return bool(self._returned_at)

    def has_idle(self) -> bool:
        return any(not entry.in_use for entry in self._returned_at.copy())

    def defer_return(
        self, connection: PoolProxiedConnection, give_back: Callable[[PoolProxiedConnection], None]
    ) -> bool:
        """Keep the only connection in use for `take_deferred`, unless anyone waits. Return whether it is kept.

        A checkout and a return cost as much as a short statement. `give_back` is called before any other checkout.
        Until then, the connection counts as in use, so `close_idle` keeps it.
        """
        if not self.may_defer_returns or self._waiting_users or self._pool.checkedout() > 1:
            return False
        self._deferred = connection, give_back
        return True

    def take_deferred(self) -> PoolProxiedConnection | None:
        """Return the connection of `defer_return`, if there is one. The caller needs no checkout."""
        if self._deferred is None:
            return None

        connection, _ = self._deferred
        self._deferred = None
        return connection

    def complete_return(self) -> None:
        """Give back the connection of `defer_return`, if there is one. Call this in a greenlet."""
        if self._deferred is not None:
            connection, give_back = self._deferred
            self._deferred = None
            give_back(connection)

    async def close_idle(self, seconds: float, *, keep: int = 0) -> None:
        """Close the connections that have been unused for this long, until `keep` are left. Errors are only logged."""
        if self._pool is not self._engine.pool:  # the application has called `dispose`
            self._attach()
        elif connections := self._take_idle(seconds, keep):
            run = run_in_greenlet if self._dialect.is_async else asyncio.to_thread
            await close_in_time(run(self._close, connections), "an idle database connection")

    def _take_idle(self, seconds: float, keep: int) -> list[Any]:
        """Remove idle connections from their pool entries, which reconnect at their next checkout."""
        connections = []
        with self._lock:
            if self._pending_checkouts:  # an entry that such a checkout has chosen still looks idle
                return []

            latest_first = sorted(self._returned_at.copy().items(), key=lambda item: -item[1])
            for entry, returned_at in latest_first[keep:]:
                if time.monotonic() - returned_at >= seconds:
                    connections.append(entry.dbapi_connection)
                    empty_entry(entry)
                    del self._returned_at[entry]
        return connections

    def _close(self, connections: list[Any]) -> None:
        for connection in connections:
            try:
                self._dialect.do_close(connection)
            except Exception as error:  # driver errors have no common base class
                logger.debug("an idle database connection was already broken: %r", error)

    def _check_out_or_wait(self, connect: Callable[[], PoolProxiedConnection]) -> PoolProxiedConnection:
        async def check_out() -> PoolProxiedConnection:
            return self._check_out(connect)

        async def sleep(seconds: float) -> None:
            if self._dialect.is_async:
                await_in_listener(asyncio.sleep(seconds))
            else:
                await sleep_blocking(seconds)

        self._waiting_users += 1
        try:
            self.complete_return()
            if not self._waits_for_server:
                return run_blocking(self._growth.acquire(check_out))
            return run_blocking(retry_while_full(lambda: self._growth.acquire(check_out), sleep))
        finally:
            self._waiting_users -= 1

    def _check_out(self, connect: Callable[[], PoolProxiedConnection]) -> PoolProxiedConnection:
        queue = self._job_queue if may_wait_for_jobs() else self._queue
        if queue.locked() or self._is_at_limit():
            await_in_listener(self._wait_for_return(queue))

        self._last_checkout_at = time.monotonic()
        with self._lock:
            self._pending_checkouts += 1
        try:
            if self.soft_limit is not None and self._has_no_free_connection():
                return self._open_connection(connect)
            return connect()
        except BaseException:
            prefer_open_entries(self._pool)
            self._wake_queues()  # otherwise each waiting checkout would report an outage later than the previous one
            raise
        finally:
            with self._lock:
                self._pending_checkouts -= 1

    def _open_connection(self, connect: Callable[[], PoolProxiedConnection]) -> PoolProxiedConnection:
        started_at = time.monotonic()
        self._pending_connects += 1
        try:
            return connect()
        finally:
            self._pending_connects -= 1
            self._may_connect_at = time.monotonic() + (time.monotonic() - started_at)
            self._wake_queues()

    def _has_no_free_connection(self) -> bool:
        return self._pool.checkedout() >= len(self._returned_at) + self._pending_connects

    def _is_at_limit(self) -> bool:
        if self.soft_limit is None:
            return False

        limit = self.soft_limit if may_wait_for_jobs() else self.soft_limit + len(self._held_by_jobs)
        return self._pool.checkedout() >= limit and self._has_no_free_connection()

    async def _wait_for_return(self, queue: asyncio.Lock) -> None:
        async with queue:
            growth_at = self._last_checkout_at + GROWTH_DELAY_SECONDS
            while self._is_at_limit() and (seconds := self._seconds_until_growth(growth_at)) > 0:
                self._next_change = self._next_change or asyncio.Event()
                with anyio.move_on_after(seconds):
                    await self._next_change.wait()

    def _seconds_until_growth(self, growth_at: float) -> float:
        if self.has_open():  # otherwise none can be returned, as in an outage
            growth_at = math.inf if self._pending_connects else max(growth_at, self._may_connect_at)
        return growth_at - time.monotonic()

    def _note_checkout(self, _connection: object, entry: ConnectionPoolEntry, _proxy: object) -> None:
        self._returned_at[entry] = math.inf
        if has_job_priority():
            self._held_by_jobs.add(entry)
            self._wake_queues()

    def _note_return(self, _connection: object, entry: ConnectionPoolEntry) -> None:
        self._held_by_jobs.discard(entry)
        if entry.dbapi_connection is None:
            self._returned_at.pop(entry, None)
        else:
            self._returned_at[entry] = time.monotonic()
        self._wake_queues()

    def _wake_queues(self) -> None:
        if self._next_change is not None:
            self._next_change.set()
            self._next_change = None

    def _forget(self, _connection: object, entry: ConnectionPoolEntry) -> None:
        self._returned_at.pop(entry, None)
        self._held_by_jobs.discard(entry)
