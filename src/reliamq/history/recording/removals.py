"""Records that dead letters are dropped or replayed. Without that, reconciliation would report them as missing."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from dataclasses import replace
from datetime import timedelta

from reliamq.history.recording.events import EventRecord, add_events, operator_event_retention
from reliamq.history.storage.sources import prepared_source
from reliamq.parts.paging import pages_of
from reliamq.runtime.errors import summarize_error
from reliamq.spi import DeadLetterRecord, StoreUnavailable
from reliamq.stores import Databases
from reliamq.stores.group_table.store import GroupTable
from reliamq.stores.history_tables import FEATURE, Event, is_unusable
from reliamq.stores.optional_tables import log_unavailable

__all__ = ["RemovalRecorder"]

logger = logging.getLogger("reliamq.history")

PAGE_SIZE = 2_000
TIMEOUT_SECONDS = 10.0
"""For each page. It is shorter than the timeouts of the dashboard and the Django admin."""


class RemovalRecorder:
    """Records the dead letters that one operation removes.

    If the database fails, an application that uses `history.keep` or `reconcile.every` keeps the dead letters, because
    a repair could otherwise redeliver a dropped message. Any other application logs the error and removes them, so that
    its dead-letter queue does not depend on its database.
    """

    def __init__(self, databases: Databases) -> None:
        settings = databases.settings
        self._databases = databases
        self._keep = operator_event_retention(settings)
        self._is_required = bool(settings.history.keep or settings.reconcile.every)
        self._failed: set[str | None] = set()
        self._has_timed_out = False

    async def record(self, records: Sequence[DeadLetterRecord], *, is_replayed: bool) -> None:
        """Store an event for each dead letter, in the database of its tenant.

        Raises:
            StoreUnavailable: The events are required, and some may not be stored.
        """
        event = Event.REPLAYED if is_replayed else Event.DROPPED

        by_tenant: dict[str | None, list[EventRecord]] = {}
        for record in records:
            for tenant in self._databases.owners_of(record.message):
                events = by_tenant.setdefault(tenant, [])
                events.append(EventRecord.from_message(event, record.message, record.group, self._keep))

        for tenant, events in by_tenant.items():
            if tenant not in self._failed and not self._has_timed_out:
                try:
                    await self._store(tenant, events)
                except Exception as error:
                    self._on_error(tenant, event, error)

    async def _store(self, tenant: str | None, events: Sequence[EventRecord]) -> None:
        async with asyncio.timeout(TIMEOUT_SECONDS):
            if tenant not in await self._databases.tenant_names():  # no reconciliation covers such a message
                return
            source = await prepared_source(self._databases, tenant)
            # Reconciliation relies on the workers' retention, which may be longer than that of this process
            seconds = await GroupTable(source.engine, source.tables).event_seconds({event.topic for event in events})
            keep = max(self._keep, timedelta(seconds=seconds))

        try:
            for page in pages_of(events, PAGE_SIZE):
                async with asyncio.timeout(TIMEOUT_SECONDS):
                    await add_events(source, [replace(event, keep=keep) for event in page])
        except Exception as error:
            if self._is_required or not is_unusable(error):
                raise
            self._failed.add(tenant)
            log_unavailable(FEATURE, source.engine.url, error)

    def _on_error(self, tenant: str | None, event: Event, error: Exception) -> None:
        database = "the database" if tenant is None else f"the database of tenant '{tenant}'"
        reason = summarize_error(error)

        if self._is_required:
            fix = "add the history tables with a migration" if is_unusable(error) else "try again when it is available"
            detail = f"cannot record that dead letters are {event}, so they were not removed ({reason}); {fix}"
            raise StoreUnavailable(database, detail) from error

        self._failed.add(tenant)
        self._has_timed_out = isinstance(error, TimeoutError)  # every tenant of a frozen server would take as long
        logger.warning(
            "cannot record in %s that dead letters are %s, so reconciliation may report them as missing: %s",
            database,
            event,
            reason,
        )
