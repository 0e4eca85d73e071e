"""A pool of native connections to one database.

A SQLAlchemy engine opens each connection, and so provides TLS, host lists, keepalive and the detection of PgBouncer.
The connection is then detached, because a checkout from the engine's pool costs a ping and several greenlet switches.
"""

from __future__ import annotations

import asyncio
import logging
import re
import threading
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

from sqlalchemy import Engine
from sqlalchemy.exc import TimeoutError as PoolTimeout
from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.database.connecting.credentials import has_provider
from reliamq.database.connecting.server_limit import log_wait, retry_while_full
from reliamq.database.connecting.servers import IS_BEHIND_POOLER
from reliamq.database.engines import open_engine, open_sync_engine
from reliamq.database.native.blocking import run_blocking, sleep_blocking
from reliamq.database.native.link import Link
from reliamq.database.safeguards.stale_plans import PoolExpiry
from reliamq.database.session_state.hooks import Hooks, run_hooks
from reliamq.database.session_state.tracking import ChangeLog, SessionState
from reliamq.database.urls import parse_url, read_url, shown
from reliamq.runtime.pool_growth import PoolGrowth, TaskQueue, ThreadQueue
from reliamq.runtime.threads import run_abandonable
from reliamq.spi import ConfigurationError

__all__ = ["NativePool", "require_postgresql"]

logger = logging.getLogger("reliamq.database")

SCHEME = re.compile(r"postgres(?:ql)?(?:\+\w+)?://")
WAIT_SECONDS = 30.0
"""How long a transaction waits for a free connection, as in SQLAlchemy's pools."""
CHECK_SECONDS = 3.0


def require_postgresql(url: str, subject: str) -> None:
    """Raise ConfigurationError unless the URL is PostgreSQL's. `subject` names what takes a native connection."""
    if not SCHEME.match(url):
        read_url(url, is_async=True)  # reports a malformed URL
        raise ConfigurationError(
            f"{subject} needs PostgreSQL, but has {shown(parse_url(url))}; use a session instead, or a PostgreSQL "
            "database. In the test harness, pass database='postgresql://…' or set RELIAMQ_TEST_DATABASE"
        )


async def _wait_for(semaphore: asyncio.Semaphore | threading.Semaphore, seconds: float) -> bool:
    """Acquire a semaphore, or return False after the time."""
    if isinstance(semaphore, threading.Semaphore):
        return semaphore.acquire(timeout=seconds)
    if not semaphore.locked():  # saves a timer
        return await semaphore.acquire()

    try:
        async with asyncio.timeout(seconds):
            return await semaphore.acquire()
    except TimeoutError:
        return False


class NativePool:
    """The connections of one driver. With a synchronous engine, the coroutines block and are thread-safe."""

    def __init__(self, engine: AsyncEngine | Engine, size: int, hooks: Hooks, waits_for_server: bool) -> None:
        self.url = engine.url
        self._waits_for_server = waits_for_server
        self._engine = engine
        self._size = size
        self._hooks = hooks
        self._expiry = PoolExpiry()
        self._change_log = ChangeLog()
        self._idle: list[Link] = []
        self._open: set[Link] = set()
        self._is_closed = False
        self._slots = threading.Semaphore(size) if isinstance(engine, Engine) else asyncio.Semaphore(size)

        queue = ThreadQueue() if isinstance(engine, Engine) else TaskQueue()
        self._growth = PoolGrowth(self, queue, seconds=WAIT_SECONDS, report=log_wait)

    @classmethod
    @asynccontextmanager
    async def open(
        cls, url: str, connection_class: str, size: int, *, hooks: Hooks = (), waits_for_server: bool = False
    ) -> AsyncIterator[NativePool]:
        """Open a pool without connecting. Connections that are in use on exit are closed when they are released.

        Args:
            url: The database URL. A driver in it is ignored.
            connection_class: `asyncpg.Connection`, `psycopg.AsyncConnection` or `psycopg.Connection`.
            size: The maximum number of connections.
            hooks: Are called with each new connection.
            waits_for_server: Whether `acquire` waits while the server has too many connections, instead of failing.
        """
        require_postgresql(url, connection_class)
        if has_provider(url):
            raise ConfigurationError(f"{connection_class} is not available for Django's database; use Django's ORM")
        url = SCHEME.sub(f"postgresql+{connection_class.partition('.')[0]}://", url, count=1)

        async with AsyncExitStack() as stack:
            engine: AsyncEngine | Engine
            if connection_class == "psycopg.Connection":
                engine = stack.enter_context(open_sync_engine(url, pool_size=size))
            else:
                engine = await stack.enter_async_context(open_engine(url, pool_size=size))

            pool = cls(engine, size, hooks, waits_for_server)
            stack.callback(pool._close)
            yield pool

    async def check_options(self) -> None:
        """Raise ConfigurationError if asyncpg rejects an option in the URL, which may have been written for psycopg."""
        if self._engine.dialect.driver != "asyncpg" or not self._engine.url.query:
            return

        try:
            async with asyncio.timeout(CHECK_SECONDS):
                await self.check_connection()
        except ConfigurationError:
            raise
        except Exception as error:  # an outage must not prevent the start, and each transaction reports it
            logger.debug("cannot check the options in the database URL: %r", error)

    async def check_connection(self) -> None:
        """Connect from the event loop, with any driver. Raises the errors of `acquire`."""

        async def connect() -> None:
            self.release(await self.acquire())

        if isinstance(self._engine, Engine):
            await run_abandonable(lambda: run_blocking(connect()))
        else:
            await connect()

    async def acquire(self) -> Link:
        """Return a connection, which the server may have closed if it `is_reused`.

        Raises:
            sqlalchemy.exc.TimeoutError: No connection became free in time.
        """
        if not await _wait_for(self._slots, WAIT_SECONDS):
            raise PoolTimeout(
                f"no connection to the database became free within {WAIT_SECONDS:g} s, because all {self._size} are "
                "in use; shorten the transactions, or raise database_pool_size"
            )

        try:
            if not self._waits_for_server:
                return await self._growth.acquire(self._take_or_connect)

            sleep = sleep_blocking if isinstance(self._engine, Engine) else asyncio.sleep
            return await retry_while_full(lambda: self._growth.acquire(self._take_or_connect), sleep)
        except BaseException:
            self._slots.release()
            raise

    def has_open(self) -> bool:
        return bool(self._open)

    def has_idle(self) -> bool:
        return bool(self._idle)

    def release(self, link: Link, error: BaseException | None = None) -> None:
        """Take a connection back, or close it if it is not reusable. `error` has ended its use."""
        if error is not None and self._expiry.note_error(error, link.connected_at):
            self.close_idle()

        if self._is_reusable(link):
            link.is_reused = True
            link.released_at = time.monotonic()
            self._idle.append(link)
        else:
            self._discard(link)

        self._slots.release()
        if self._is_closed:
            self.close_idle()

    def _is_reusable(self, link: Link) -> bool:
        if not link.is_idle() and not link.state.taints_pooler:
            return False
        if (change := link.state.find_change()) is not None:
            self._change_log.report(change)
            return False
        return not self._expiry.is_expired(link.connected_at)

    def close_idle(self, seconds: float = 0.0, *, keep: int = 0) -> None:
        """Close the connections that have been idle for at least this long, except for the latest `keep`."""
        for link in list(reversed(self._idle))[keep:]:
            if time.monotonic() - link.released_at < seconds:
                continue
            try:
                self._idle.remove(link)
            except ValueError:  # another thread has taken it
                continue
            self._discard(link)

    def _discard(self, link: Link) -> None:
        self._open.discard(link)
        link.close()

    def _close(self) -> None:
        self._is_closed = True
        self.close_idle()

    def _take_idle(self) -> Link | None:
        try:
            return self._idle.pop()  # the most recently used connection has its statements prepared
        except IndexError:
            return None

    async def _take_or_connect(self) -> Link:
        return self._take_idle() or await self._connect()

    async def _connect(self) -> Link:
        link, is_behind_pooler = await self._open_link()
        try:
            await link.set_up()
            if self._hooks:
                await link.execute("BEGIN")
                await run_hooks(self._hooks, link.connection, link.execute, is_behind_pooler=is_behind_pooler)
                await link.execute("COMMIT")
            if link.keeps_prepared and not is_behind_pooler:
                link.prepared = set()
            link.state = SessionState(link.connection, "postgresql", is_behind_pooler=is_behind_pooler)
        except BaseException:
            link.close()
            raise

        self._open.add(link)
        return link

    async def _open_link(self) -> tuple[Link, bool]:
        """Return a new connection, and whether it leads to a pooler."""
        engine = self._engine
        try:
            pooled = engine.raw_connection() if isinstance(engine, Engine) else await engine.raw_connection()
        except engine.dialect.loaded_dbapi.Error as error:
            if engine.dialect.driver != "asyncpg":
                raise
            # SQLAlchemy wraps asyncpg's errors in internal classes, which callers would not catch
            raise error.__cause__ or ConnectionError(str(error)) from None

        link = self._link_to(pooled.driver_connection)
        pooled.detach()
        return link, pooled.info[IS_BEHIND_POOLER]

    def _link_to(self, connection: Any) -> Link:
        if self._engine.dialect.driver == "asyncpg":
            from reliamq.database.native.asyncpg_link import AsyncpgLink

            return AsyncpgLink(connection)

        from reliamq.database.native.psycopg_link import AsyncPsycopgLink, PsycopgLink

        return PsycopgLink(connection) if isinstance(self._engine, Engine) else AsyncPsycopgLink(connection)
