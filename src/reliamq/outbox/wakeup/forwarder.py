"""Notifies the relays of other processes through a connection that this process keeps open anyway.

In a worker and a standby relay, it takes the place of the sender, which needs a connection of its own.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from math import inf

from sqlalchemy import func, select
from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.database.autocommit import Autocommit
from reliamq.database.connecting.servers import IS_BEHIND_POOLER
from reliamq.outbox.wakeup.channel import channel_of
from reliamq.outbox.wakeup.local import Wakeup
from reliamq.outbox.wakeup.sender import MAX_PAUSE_SECONDS, MIN_PAUSE_SECONDS, replacing_sender
from reliamq.runtime.errors import summarize_error
from reliamq.runtime.outage_log import OutageLog
from reliamq.runtime.priority import low_priority
from reliamq.runtime.tasks import background_tasks
from reliamq.settings import TableSettings

__all__ = ["Forwarder"]

logger = logging.getLogger("reliamq.outbox")

TIMEOUT_SECONDS = 10.0
SHUTDOWN_SECONDS = 1.0
RETRY_SECONDS = 0.5


class Forwarder:
    """Sends the notifications of an outbox without tenants, from the current event loop.

    Args:
        engine: The shared engine of the PostgreSQL database.
        url: That database, as the settings name it.
        tables: The prefix and schema of the outbox.
        is_required: Whether to notify through a pooler too.
        waits_for_jobs: Whether to wait for the connection of a maintenance job, instead of opening another one.
    """

    def __init__(
        self, engine: AsyncEngine, url: str, tables: TableSettings, *, is_required: bool, waits_for_jobs: bool
    ) -> None:
        self.url = url
        self.tables = tables
        self._engine = engine
        self._is_useful = True if is_required else None  # None until a connection shows whether there is a pooler
        self._waits_for_jobs = waits_for_jobs
        self._autocommit = Autocommit(engine)
        self._statement = select(func.pg_notify(channel_of(tables), ""))
        self._wakeup = Wakeup(tables)
        self._due_at = -inf
        self._sent_at = -inf
        self._outage_log = OutageLog(logger)

    def notify(self, location: str = "", *, delay: float = 0.0, repeat_after: float = 0.0) -> None:
        """Have notifications sent from now until both delays have passed. This is thread-safe, and does no I/O."""
        self._due_at = max(self._due_at, time.monotonic() + max(delay, repeat_after))
        self._wakeup.notify()

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Announce the commits of this process during the block."""
        async with background_tasks(self._run(), name="reliamq notifications"):
            with replacing_sender(self):
                yield

        if self._due_at > self._sent_at:
            await self._send(SHUTDOWN_SECONDS)

    async def _run(self) -> None:
        pause = MIN_PAUSE_SECONDS
        while self._is_useful is not False:
            await self._wakeup.wait()
            await asyncio.sleep(pause if await self._send(TIMEOUT_SECONDS) else RETRY_SECONDS)

            if self._due_at > self._sent_at:
                pause = min(2 * pause, MAX_PAUSE_SECONDS)
                self._wakeup.notify()
            else:
                pause = MIN_PAUSE_SECONDS

    async def _send(self, seconds: float) -> bool:
        started = time.monotonic()
        is_sent = True
        try:
            with low_priority(when=self._waits_for_jobs):
                async with asyncio.timeout(seconds):
                    await self._execute()
        except Exception as error:  # the caller has committed already
            is_sent = False
            self._outage_log.warning("cannot notify the relays, so they poll for messages: %s", summarize_error(error))

        self._sent_at = started
        return is_sent

    async def _execute(self) -> None:
        if self._is_useful is None:
            async with self._engine.connect() as inspected:
                self._is_useful = not inspected.info[IS_BEHIND_POOLER]

        if self._is_useful:
            async with self._autocommit.connect() as connection:
                await connection.execute(self._statement)
