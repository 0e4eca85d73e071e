"""Collects a worker's events in memory, and writes them in batches, so that no acknowledgement waits for them."""

from __future__ import annotations

import asyncio
import logging
import time
from collections import deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import anyio

from reliamq.database import is_about_values
from reliamq.history.recording.events import EventRecord, add_events
from reliamq.history.storage.sources import prepared_source
from reliamq.runtime.errors import summarize_error
from reliamq.runtime.outage_log import OutageLog
from reliamq.runtime.polling import poll
from reliamq.runtime.tasks import background_tasks, run_until
from reliamq.spi import ConfigurationError
from reliamq.stores import Databases
from reliamq.stores.history_tables import is_unusable

__all__ = ["EventBuffer"]

logger = logging.getLogger("reliamq.history")

MAX_EVENTS = 50_000
BATCH_SIZE = 1_000
FLUSH_SECONDS = 0.5
RETRY_SECONDS = 5.0
UNUSABLE_RETRY_SECONDS = 60.0
"""Without the table or a permission, a worker tries rarely, because the database logs every failed statement."""
WRITE_TIMEOUT_SECONDS = 30.0
SHUTDOWN_TIMEOUT_SECONDS = 5.0
MAX_CONCURRENT_TENANTS = 4
"""Tenants share their connection pools with the handlers."""


class EventBuffer:
    """A bounded queue of events for each of an application's databases.

    Events stay queued while their database is unavailable. When the buffer is full, the tenant with the most events
    loses its oldest ones.
    """

    def __init__(self, databases: Databases) -> None:
        self._databases = databases
        self._queues: dict[str | None, deque[EventRecord]] = {}
        self._size = 0
        self._has_events = asyncio.Event()
        self._retry_at: dict[str | None, float] = {}
        self._slots = asyncio.Semaphore(MAX_CONCURRENT_TENANTS)
        self._error_log = OutageLog(logger)
        self._overflow_log = OutageLog(logger)
        self._has_warned_unusable = False

    def add(self, tenant: str | None, event: EventRecord) -> None:
        """Queue an event for a tenant's database, or for the only one."""
        if self._size >= MAX_EVENTS:
            dropped = self._take(max(self._queues.values(), key=len))
            self._overflow_log.warning(
                "discarding %d history events, because they cannot be written in time", len(dropped)
            )

        if tenant not in self._queues:
            self._queues[tenant] = deque()
        self._queues[tenant].append(event)
        self._size += 1
        self._has_events.set()

    @asynccontextmanager
    async def writing(self) -> AsyncIterator[None]:
        """Write the queued events during the block, and the remaining ones after it, unless it is cancelled."""
        stop = anyio.Event()
        has_finished = anyio.Event()

        async def wait_and_flush() -> None:
            if not self._size:
                self._has_events.clear()
                await run_until(stop, self._has_events.wait())
            await self._flush()

        async def write_until_stopped() -> None:
            await poll(wait_and_flush, FLUSH_SECONDS, stop=stop)
            await self._flush()
            has_finished.set()

        async with background_tasks(write_until_stopped(), name="reliamq history events"):
            yield
            stop.set()
            with anyio.move_on_after(SHUTDOWN_TIMEOUT_SECONDS):
                await has_finished.wait()

        if self._size and not self._has_warned_unusable:
            logger.warning("stopping with %d history events that are not written", self._size)

    async def _flush(self) -> None:
        now = time.monotonic()
        self._queues = {tenant: queue for tenant, queue in self._queues.items() if queue}
        self._retry_at = {tenant: due for tenant, due in self._retry_at.items() if due > now}

        async with anyio.create_task_group() as tasks:
            for tenant, queue in self._queues.items():
                if tenant not in self._retry_at:
                    tasks.start_soon(self._write, tenant, queue)

    async def _write(self, tenant: str | None, queue: deque[EventRecord]) -> None:
        """Write the events that a tenant has now. Newer ones wait for the next flush, as do other tenants."""
        async with self._slots:
            for _ in range(0, len(queue), BATCH_SIZE):
                batch = self._take(queue)
                try:
                    async with asyncio.timeout(WRITE_TIMEOUT_SECONDS):
                        await add_events(await prepared_source(self._databases, tenant), batch)
                except Exception as error:  # history must not affect delivery
                    if self._on_error(tenant, error):
                        queue.extendleft(reversed(batch))
                        self._size += len(batch)
                    return

    def _take(self, queue: deque[EventRecord]) -> list[EventRecord]:
        batch = [queue.popleft() for _ in range(min(BATCH_SIZE, len(queue)))]
        self._size -= len(batch)
        return batch

    def _on_error(self, tenant: str | None, error: Exception) -> bool:
        """Log an error, delay the tenant's next write, and return whether the same batch may succeed later."""
        reason = summarize_error(error)

        if is_unusable(error):
            self._retry_at[tenant] = time.monotonic() + UNUSABLE_RETRY_SECONDS
            if not self._has_warned_unusable:
                self._has_warned_unusable = True
                logger.warning(
                    "history.keep is set, but the history tables need a migration or a permission: %s", reason
                )
            return False

        self._retry_at[tenant] = time.monotonic() + RETRY_SECONDS
        self._error_log.warning("cannot write history events%s: %s", f" of tenant '{tenant}'" if tenant else "", reason)
        return not (isinstance(error, ConfigurationError) or is_about_values(error))  # such as an unknown tenant
