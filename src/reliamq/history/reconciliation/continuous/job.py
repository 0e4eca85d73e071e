"""Runs continuous reconciliation in the background. A lock in each outbox's database admits one process at a time."""

from __future__ import annotations

import logging
from contextlib import AsyncExitStack
from datetime import timedelta

from reliamq.brokers.groups import describe_unchecked
from reliamq.history.context import HistoryContext
from reliamq.history.reconciliation.continuous.coverage import observe_groups
from reliamq.history.reconciliation.continuous.restarts import Restarts
from reliamq.history.reconciliation.continuous.rounds import Round
from reliamq.history.reconciliation.continuous.storage import Stored, load_progress, status_of, store_progress
from reliamq.history.reconciliation.continuous.unknown_log import UnknownLog
from reliamq.history.storage.sources import Source
from reliamq.history.tracking.observation import BACKGROUND_SCAN_SECONDS
from reliamq.history.tracking.tracker import Tracker, open_tracker
from reliamq.maintenance import Job, JobRun
from reliamq.maintenance.job import AFTER_STARTUP_SECONDS
from reliamq.runtime.errors import summarize_error
from reliamq.runtime.outage_log import OutageLog
from reliamq.spi import ConfigurationError
from reliamq.stores.history_tables import is_unusable
from reliamq.stores.lock_table.locks import RECONCILIATION_LOCK, SqlLock

__all__ = ["reconciliation_job"]

logger = logging.getLogger("reliamq.history")

LOCK_LEASE = timedelta(seconds=30)
PAUSE_FACTOR = 10
"""After reading a long backlog, a process pauses this many times as long, so that its workers can catch up."""
MAX_PAUSE_SECONDS = 180.0
SECONDS_PER_TENANT = 1.0
"""Stretches the profile's interval, so that the rounds of many idle tenants take only a few percent of a core."""
DUE_FRACTION = 0.9
"""A round is due slightly early, so that the process that ran the last one does not miss its next turn."""


def reconciliation_job(context: HistoryContext) -> Job:
    """Return the job that takes part in continuous reconciliation. The application must be open while it runs."""
    every = context.settings.reconcile.every.total_seconds()
    delay = min(every, AFTER_STARTUP_SECONDS)
    return Job("reconciliation", _Rounds(context).check_all, every=every, initial_delay=delay, timeout=every + 600)


class _Rounds:
    def __init__(self, context: HistoryContext) -> None:
        self._context = context
        self._interval = context.settings.reconcile.every.total_seconds()
        self._unknown_log = UnknownLog()
        self._outage_log = OutageLog(logger)
        self._unchecked_log = OutageLog(logger)

    async def check_all(self, run: JobRun) -> float:
        """Run a round for each outbox that is due, and return the seconds to pause."""
        async with open_tracker(self._context, run.databases, is_bulk=True) as tracker:
            tracker.observer.scan_limit = BACKGROUND_SCAN_SECONDS
            tenants = await tracker.sources.tenants()
            self._interval = self._interval_for(len(tenants))
            has_new_status = False
            for tenant in tenants:
                run.record_progress()
                try:
                    has_new_status |= await self._check(tenant, tracker)
                except Exception as error:  # one tenant's failure must not affect the others
                    run.record_error(_with_remedy(error), tenant)

            if tracker.gaps and (has_new_status or run.errors):
                self._outage_log.warning("reconciliation is incomplete: %s", "; ".join(tracker.gaps))

        pause = min(PAUSE_FACTOR * tracker.observer.scanned_seconds, MAX_PAUSE_SECONDS)
        return max(self._interval, pause)

    def _interval_for(self, outboxes: int) -> float:
        settings = self._context.settings.reconcile
        if "every" in settings.model_fields_set:
            return settings.every.total_seconds()
        return max(settings.every.total_seconds(), min(SECONDS_PER_TENANT * outboxes, MAX_PAUSE_SECONDS))

    async def _check(self, tenant: str | None, tracker: Tracker) -> bool:
        """Run a round if one is due, and return whether it has stored a status."""
        source = await tracker.sources.own(tenant)
        if not self._is_due(await load_progress(source)):
            return False

        async with AsyncExitStack() as stack:
            lock = SqlLock(source.engine, tables=source.tables).hold(
                RECONCILIATION_LOCK, lease=LOCK_LEASE, wait=timedelta(0)
            )
            try:
                await stack.enter_async_context(lock)
            except TimeoutError:  # another process is running this round
                return False

            stored = await load_progress(source)
            return self._is_due(stored) and await self._run_round(source, stored, tracker)

    async def _run_round(self, source: Source, stored: Stored, tracker: Tracker) -> bool:
        current = Round(source, tracker, stored.progress, stored.now, self._unknown_log)
        await current.run(has_new_consumers=await observe_groups(tracker, source, stored.now))
        coverage = await current.coverage()

        restarts = Restarts(tracker, stored, self._interval)
        is_complete = current.is_settled and not tracker.problems
        if restarts.should_wait and not current.restores.has_withdrawn:
            logger.debug("reconciliation waits for a service to start: %s", "; ".join(tracker.gaps))
            current.discard()
            status = None
        else:
            status = status_of(current.progress, coverage, is_complete=is_complete)

        current.progress.unavailable_since = restarts.unavailable_since
        await store_progress(source, current.progress, coverage, status, current.checked_at if is_complete else None)

        if status is not None and status.unknown and coverage.unchecked:
            self._unchecked_log.warning("not checked: %s", "; ".join(describe_unchecked(coverage.unchecked)))
        return status is not None

    def _is_due(self, stored: Stored) -> bool:
        if stored.checked_at is None:
            return True

        age = abs(stored.now - stored.checked_at)  # the clock may have stepped back
        return age >= DUE_FRACTION * self._interval


def _with_remedy(error: Exception) -> Exception:
    if not is_unusable(error):
        return error
    return ConfigurationError(f"add the history tables with a migration, and grant access: {summarize_error(error)}")
