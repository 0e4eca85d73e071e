"""Detects that a worker cannot reach its database, so that it can leave its partitions to workers that can."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from reliamq.parts.credentials import RejectedLogin
from reliamq.runtime.errors import summarize_error
from reliamq.runtime.polling import poll
from reliamq.runtime.tasks import background_tasks
from reliamq.spi import ConfigurationError, NotPermitted

__all__ = ["DatabaseMonitor"]

logger = logging.getLogger("reliamq.database")
TICK_SECONDS = 1.0
# Silence is counted in ticks, so that a blocked event loop is not mistaken for an unreachable database
PROBE_AFTER_TICKS = 3
UNREACHABLE_AFTER_TICKS = 10
SLOW_AFTER_TICKS = 5
SLOW_FOR_TICKS = 60
GRACE_TICKS = 20
"""For a minute after a slow response, both limits are this much higher. Probes and cancelled handlers add load."""
PROBE_SECONDS = 60.0
"""Long enough for a URL with several hosts, of which the first ones time out."""


class DatabaseMonitor:
    """Tracks whether the database responds to this worker. Outside `running`, it counts as reachable.

    The worker's poll for paused groups reports each response, and the replies to other background work count too. The
    monitor only probes when they stop.
    """

    def __init__(self) -> None:
        self._silent_ticks = 0
        self._slow_ticks_left = 0
        self._replied_at = -math.inf

    @property
    def is_unreachable(self) -> bool:
        """True if the database has not responded for ten seconds, or for 30 if it has recently been slow."""
        return self._is_silent_for(UNREACHABLE_AFTER_TICKS)

    def record_response(self) -> None:
        """Record that the database has responded."""
        if self._silent_ticks >= SLOW_AFTER_TICKS:
            self._slow_ticks_left = SLOW_FOR_TICKS
        self._silent_ticks = 0

    @asynccontextmanager
    async def running(self, url: str) -> AsyncIterator[None]:
        """Monitor the database at `url` during the block."""
        from reliamq.database.pools import shared_engines  # a worker without a database does not load SQLAlchemy

        async with shared_engines.use(url) as shared:
            ticking = poll(lambda: self._tick(shared.replied_at), TICK_SECONDS, initial_delay=TICK_SECONDS)
            probing = poll(lambda: self._probe_if_silent(url), TICK_SECONDS, initial_delay=TICK_SECONDS)

            async with background_tasks(ticking, probing):
                yield

    def _is_silent_for(self, ticks: int) -> bool:
        return self._silent_ticks >= ticks + (GRACE_TICKS if self._slow_ticks_left else 0)

    async def _tick(self, replied_at: float) -> None:
        if replied_at > self._replied_at:
            self._replied_at = replied_at
            self.record_response()

        self._silent_ticks += 1
        self._slow_ticks_left = max(0, self._slow_ticks_left - 1)

    async def _probe_if_silent(self, url: str) -> None:
        if not self._is_silent_for(PROBE_AFTER_TICKS):
            return

        try:
            await self._probe(url)
        except (ConfigurationError, NotPermitted, RejectedLogin) as error:  # open connections may still work
            logger.debug("the database is reachable, but refuses a new connection: %s", summarize_error(error))
        except Exception as error:
            logger.debug("the database does not answer a probe: %s", summarize_error(error))
            return

        self.record_response()

    async def _probe(self, url: str) -> None:
        from reliamq.database import lasting_faults, open_engine
        from reliamq.database.replies import on_reply

        async with open_engine(url) as engine, asyncio.timeout(PROBE_SECONDS):
            on_reply(engine, self.record_response)

            with lasting_faults(engine.url):
                async with engine.connect() as connection:
                    await connection.exec_driver_sql("SELECT 1")
