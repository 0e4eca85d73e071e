"""Keeps a worker from taking a database server's last connections.

A worker may always use three connections. When it wants more, it asks the server how many are spare, and repeats that
every second while it is busy. It takes a tenth of them each time, because a backlog makes all workers ask at once. If
other clients use up the server's reserve, it gives connections back.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable
from contextvars import Context
from math import ceil, floor

from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.database.connecting.server_limit import ADVICE, SPARE_CONNECTIONS, is_server_full
from reliamq.database.connecting.servers import IS_BEHIND_POOLER
from reliamq.database.pools import shared_engines
from reliamq.database.urls import shown
from reliamq.runtime.errors import summarize_database_error
from reliamq.runtime.fair_limiter import FairLimiter
from reliamq.runtime.inactivity import inactivity_timeout
from reliamq.runtime.log_throttle import LogThrottle
from reliamq.runtime.tasks import end_tasks, log_task_error, run_shielded
from reliamq.telemetry import otel

__all__ = ["ConnectionBudget"]

logger = logging.getLogger("reliamq.database")

MIN_CONNECTIONS = 3
GROWTH_FRACTION = 0.1
RELEASE_FRACTION = 0.25
MARGIN = 2
"""Workers leave this many spare connections, because relays stop listening for notifications when there are none."""

INTERVAL_SECONDS = 1.0
QUIET_SECONDS = 10.0
"""After this long without demand, the limit returns to the minimum, and the queries stop."""
UNLIMITED_SECONDS = 60.0
TIMEOUT_SECONDS = 10.0
WARNING_INTERVAL_SECONDS = 600.0


class ConnectionBudget:
    """Sets the limit of a limiter whose slots are connections, until `aclose`.

    Args:
        url: The database.
        limiter: Its capacity is the size of the pool.
        close_idle: Closes the pool's connections that have been unused for the given seconds.
    """

    def __init__(self, url: str, limiter: FairLimiter, close_idle: Callable[[float], Awaitable[None]]) -> None:
        self._url = url
        self._limiter = limiter
        self._close_idle = close_idle
        self._task: asyncio.Task[None] | None = None
        self._throttle = LogThrottle(WARNING_INTERVAL_SECONDS)

        if limiter.capacity > MIN_CONNECTIONS:
            limiter.limit = MIN_CONNECTIONS
            limiter.on_wait = self._start

    async def aclose(self) -> None:
        self._limiter.on_wait = None
        if self._task is not None:
            await run_shielded(end_tasks([self._task]))

    def _start(self) -> None:
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._run(), context=Context())  # the caller's is that of a message
            self._task.add_done_callback(log_task_error)

    async def _run(self) -> None:
        with otel.quiet():
            while self._limiter.waiting:  # a wait can also begin while the engine closes
                async with shared_engines.use(self._url) as shared:
                    await self._adjust_while_busy(shared.engine)
                    self._limiter.limit = MIN_CONNECTIONS

    async def _adjust_while_busy(self, engine: AsyncEngine) -> None:
        busy_at = time.monotonic()
        while time.monotonic() - busy_at < QUIET_SECONDS:
            await asyncio.sleep(await self._adjust(engine))
            if self._limiter.waiting or self._limiter.in_use > MIN_CONNECTIONS:
                busy_at = time.monotonic()

    async def _adjust(self, engine: AsyncEngine) -> float:
        """Set the limit, and return for how many seconds it applies."""
        limiter = self._limiter
        try:
            spare = await self._count_spare(engine)
        except Exception as error:  # the limit stays, because all workers have a backlog when an outage ends
            if not is_server_full(error):
                self._warn("cannot count the free connections of %s: %s", engine, summarize_database_error(error))
                return INTERVAL_SECONDS
            spare = -limiter.capacity

        if spare is None:
            limiter.limit = limiter.capacity
            return UNLIMITED_SECONDS

        # The server does not count unused slots, so it has offered them to other workers too
        needed = limiter.limit if limiter.waiting else min(limiter.limit, max(limiter.in_use, MIN_CONNECTIONS))
        change = ceil(spare * GROWTH_FRACTION) if spare > 0 else floor(spare * RELEASE_FRACTION)
        limiter.limit = max(MIN_CONNECTIONS, needed + change)

        if spare < 0:
            await self._close_idle(INTERVAL_SECONDS / 2)
        if spare <= 0 and limiter.waiting and limiter.limit < limiter.capacity:
            message = "%s has few free connections, so this worker uses %d instead of %d. %s"
            self._warn(message, engine, limiter.limit, limiter.capacity, ADVICE)
        return INTERVAL_SECONDS

    async def _count_spare(self, engine: AsyncEngine) -> int | None:
        """Return how many more connections workers may take, or None if no limit is known."""
        async with inactivity_timeout(TIMEOUT_SECONDS), engine.connect() as connection:
            query = SPARE_CONNECTIONS.get(engine.dialect.name)
            if query is None or connection.info[IS_BEHIND_POOLER]:  # a pooler has its own queue
                return None

            try:
                spare = (await connection.exec_driver_sql(query)).scalar()
            except DBAPIError as error:
                if error.connection_invalidated:
                    raise
                message = "%s does not report its free connections, so workers may take all of them: %s"
                self._warn(message, engine, summarize_database_error(error))
                return None

        return None if spare is None else int(spare) - MARGIN

    def _warn(self, message: str, engine: AsyncEngine, *arguments: object) -> None:
        if self._throttle.admit(message):
            logger.warning(message, shown(engine.url), *arguments)
