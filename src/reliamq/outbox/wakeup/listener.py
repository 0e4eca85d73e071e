"""Receives the notifications of other processes on one connection, and wakes the relays of this process."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine
lazy from psycopg import OperationalError

from reliamq.database import open_engine
from reliamq.database.connecting.servers import IS_BEHIND_POOLER
from reliamq.database.urls import parse_url
from reliamq.outbox.wakeup.channel import HAS_SPARE_CONNECTIONS, LISTENER_NAME, NO_SPARE_CONNECTIONS, channel_of
from reliamq.outbox.wakeup.local import are_muted, wake_local_relays
from reliamq.parts.pause import wait_for_event
from reliamq.runtime.backoff import RetryDelay
from reliamq.runtime.errors import summarize_error
from reliamq.runtime.log_throttle import LogThrottle
from reliamq.runtime.tasks import background_tasks
from reliamq.settings import DEFAULT_TABLES, TableSettings
from reliamq.spi import ConfigurationError

__all__ = ["is_listening", "listening"]

logger = logging.getLogger("reliamq.outbox")
RECONNECT_DELAYS = {"first": 0.5, "ceiling": 10.0}
MUTED_READ_SECONDS = 0.25
"""While no relay wants the notifications, they are read this often, instead of one by one."""
PROBE_SECONDS = 30.0
"""How often a statement checks the connection, because a half-open connection stays silent forever."""
ONLY_POLLS = "cannot listen for PostgreSQL notifications, so the relay only polls for now: %s"
BEHIND_POOLER = (
    "the relay only polls, because the database is behind a pooler such as PgBouncer; if it gives each connection "
    "its own session, add proxy_keeps_sessions=true to the database URL (Django: PROXY_KEEPS_SESSIONS in DATABASES)"
)

_subscribed: list[tuple[str, TableSettings]] = []


def is_listening(url: str | None, tables: TableSettings) -> bool:
    """Return whether this process is subscribed to the notifications of an outbox now."""
    return (url, tables) in _subscribed


@asynccontextmanager
async def listening(
    url: str, tables: TableSettings = DEFAULT_TABLES, *, is_required: bool = True
) -> AsyncIterator[None]:
    """Wake the relays of this process on each notification, while the `with` block runs.

    Args:
        url: The database.
        tables: The prefix and schema of the outbox.
        is_required: If false, listen only to PostgreSQL, without a pooler, and while it has connections to spare.

    Raises:
        ConfigurationError: The URL is invalid, or listening is required and the database is not PostgreSQL.
    """
    if url.startswith("postgres"):
        async with (
            open_engine(url, pool_size=1) as engine,
            background_tasks(_Listener(engine, url, tables, is_required).run()),
        ):
            yield
    elif is_required:
        database = parse_url(url).get_backend_name()
        raise ConfigurationError(f"relay.listen needs PostgreSQL, and the database is {database}")
    else:
        yield


class _Listener:
    def __init__(self, engine: AsyncEngine, url: str, tables: TableSettings, is_required: bool) -> None:
        self._engine = engine.execution_options(isolation_level="AUTOCOMMIT")
        self._outbox = (url, tables)
        self._channel = channel_of(tables)
        self._wake = partial(wake_local_relays, tables, is_remote=True)
        self._is_required = is_required
        self._delay = RetryDelay(**RECONNECT_DELAYS)
        self._log_throttle = LogThrottle()

    async def run(self) -> None:
        while True:
            try:
                async with self._connect() as connection:
                    # In transaction mode, LISTEN would send the notifications to the pooler's other clients
                    if connection.info[IS_BEHIND_POOLER] and not self._is_required:
                        logger.info(BEHIND_POOLER)
                        return
                    await self._listen(connection)
            except Exception as error:  # driver errors have no common base class, and the relay works without this
                self._log(logging.WARNING, summarize_error(error))
                await asyncio.sleep(self._delay.longer())
            else:
                self._log(logging.INFO, NO_SPARE_CONNECTIONS)
                await asyncio.sleep(PROBE_SECONDS)

    def _log(self, level: int, reason: str) -> None:
        if self._log_throttle.admit():
            logger.log(level, ONLY_POLLS, reason)

    @asynccontextmanager
    async def _connect(self) -> AsyncIterator[AsyncConnection]:
        async with self._engine.connect() as connection:
            try:
                yield connection
            finally:
                await connection.invalidate()  # so that the pool does not keep it open

    async def _listen(self, connection: AsyncConnection) -> None:
        """Receive notifications until the database needs the connection for other clients."""
        if not await self._may_keep(connection):
            return

        driver = (await connection.get_raw_connection()).driver_connection
        if not connection.info[IS_BEHIND_POOLER]:
            await connection.exec_driver_sql(f"SET application_name = '{LISTENER_NAME}'")
        if connection.dialect.driver == "asyncpg":
            receive = await _subscribe_asyncpg(driver, self._channel, self._wake)
        else:
            receive = await _subscribe_psycopg(driver, self._channel, self._wake, partial(are_muted, self._outbox[1]))

        self._delay.reset()
        self._wake()  # messages may have been committed while disconnected
        _subscribed.append(self._outbox)
        try:
            while True:
                await receive()
                if not await self._may_keep(connection):
                    return
        finally:
            _subscribed.remove(self._outbox)

    async def _may_keep(self, connection: AsyncConnection) -> bool:
        has_spare = (await connection.exec_driver_sql(f"SELECT {HAS_SPARE_CONNECTIONS}")).scalar()
        return has_spare or self._is_required


Receive = Callable[[], Any]
"""A coroutine function that passes notifications on for `PROBE_SECONDS`, or until the connection is lost."""


async def _subscribe_asyncpg(driver: Any, channel: str, wake: Callable[[str], object]) -> Receive:
    is_lost = asyncio.Event()
    driver.add_termination_listener(lambda _: is_lost.set())
    await driver.add_listener(channel, lambda _connection, _process, _channel, payload: wake(payload))
    return partial(wait_for_event, is_lost, PROBE_SECONDS)


async def _subscribe_psycopg(
    driver: Any, channel: str, wake: Callable[[str], object], is_muted: Callable[[], bool]
) -> Receive:
    await driver.execute(f"LISTEN {channel}")
    driver.add_notify_handler(lambda notification: wake(notification.payload))  # for those during a statement
    connection = driver.pgconn
    loop = asyncio.get_running_loop()
    has_stopped = asyncio.Event()

    def stop_reading(descriptor: int) -> None:
        if not has_stopped.is_set():  # after an error, the descriptor may belong to another socket
            loop.remove_reader(descriptor)
            has_stopped.set()

    # Through libpq, because `driver.notifies` takes several times as long, and wakes the process ten times a second
    def read(descriptor: int) -> None:
        try:
            connection.consume_input()
        except OperationalError:  # the next statement reports it
            stop_reading(descriptor)

        while notification := connection.notifies():
            wake(notification.extra.decode(errors="replace"))
        if is_muted():
            stop_reading(descriptor)

    async def receive() -> None:
        deadline = time.monotonic() + PROBE_SECONDS
        while not driver.closed and (seconds := deadline - time.monotonic()) > 0:
            descriptor = connection.socket
            has_stopped.clear()
            loop.add_reader(descriptor, read, descriptor)
            try:
                await wait_for_event(has_stopped, seconds)
            finally:
                stop_reading(descriptor)
            if is_muted():
                await asyncio.sleep(MUTED_READ_SECONDS)

    return receive
