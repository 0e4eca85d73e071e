"""Detects that a worker cannot reach its database, so that it can leave its partitions to workers that can."""

from __future__ import annotations

import asyncio
import logging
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
PROBE_SECONDS = 60.0
"""Long enough for a URL with several hosts, of which the first ones time out."""


class DatabaseMonitor:
    """Tracks whether the database responds to this worker. Outside `running`, it counts as reachable.

    The worker's poll for paused groups reports each response. The monitor only probes when they stop.
    """

    def __init__(self) -> None:
        self._silent_ticks = 0

    @property
    def is_unreachable(self) -> bool:
        """True if the database has not responded for ten seconds."""
        return self._silent_ticks >= UNREACHABLE_AFTER_TICKS

    def record_response(self) -> None:
        """Record that the database has responded."""
        self._silent_ticks = 0

    @asynccontextmanager
    async def running(self, url: str) -> AsyncIterator[None]:
        """Monitor the database at `url` during the block."""
        ticking = poll(self._tick, TICK_SECONDS, initial_delay=TICK_SECONDS)
        probing = poll(lambda: self._probe_if_silent(url), TICK_SECONDS, initial_delay=TICK_SECONDS)

        async with background_tasks(ticking, probing):
            yield

    async def _tick(self) -> None:
        self._silent_ticks += 1

    async def _probe_if_silent(self, url: str) -> None:
        if self._silent_ticks < PROBE_AFTER_TICKS:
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
        from sqlalchemy import event  # a worker without a database does not load SQLAlchemy

        from reliamq.database import lasting_faults, open_engine

        async with open_engine(url) as engine, asyncio.timeout(PROBE_SECONDS):
            # The session's setup has run a statement by then, and the dialect needs eight more round trips
            if engine.dialect.name == "postgresql":
                event.listen(engine.sync_engine, "connect", lambda *_: self.record_response(), insert=True)

            with lasting_faults(engine.url):
                async with engine.connect() as connection:
                    await connection.exec_driver_sql("SELECT 1")
