"""Deletes the sent rows that are older than `outbox.keep`, except those that a repair may still need (O7).

`reliamq.history.retention.holds` finds these. It stores no state, and does not need `reconcile.every`.
"""

from __future__ import annotations

import logging
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field

from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.database.access import read_committed
from reliamq.history.context import HistoryContext
from reliamq.history.retention.holds import Hold, HoldFinder, Need
from reliamq.history.storage.store import RESTART_SECONDS
from reliamq.history.tracking.observation import BACKGROUND_SCAN_SECONDS
from reliamq.history.tracking.sent_rows import SentRow, read_sent_rows
from reliamq.history.tracking.tracker import PAGE, Tracker, open_tracker
from reliamq.maintenance import Job, JobRun
from reliamq.maintenance.job import AFTER_STARTUP_SECONDS
from reliamq.outbox.admission import may_expire_rows
from reliamq.outbox.sent import SentRows
from reliamq.outbox.table import outbox_tables
from reliamq.runtime.errors import summarize_error
from reliamq.runtime.log_throttle import LogThrottle
from reliamq.spi import NotPermitted

__all__ = ["expiry_job"]

logger = logging.getLogger("reliamq.outbox")

MIN_INTERVAL_SECONDS = 1.0
MAX_INTERVAL_SECONDS = 60.0
PASSES_PER_KEEP = 6
PAUSE_FACTOR = 20
"""Each pass checks the held rows again. The pause after it is at least this many times as long as that took."""
WARNING_INTERVAL_SECONDS = 600.0
MIN_DOUBT_SECONDS = 3600.0
"""A shorter outage never ends a hold, because the rows may have been certainly pending just before it."""


def expiry_job(context: HistoryContext) -> Job:
    """Return the job that deletes the expired sent rows of every outbox."""
    expiry = _Expiry(context)
    delay = min(expiry.interval, AFTER_STARTUP_SECONDS)
    return Job("sent-row-expiry", expiry.run_pass, every=expiry.interval, initial_delay=delay, timeout=600)


@dataclass(slots=True)
class _Totals:
    """What one pass has done in all outboxes. `reasons` counts the held rows by reason."""

    checked: int = 0
    held: int = 0
    reasons: Counter[Hold] = field(default_factory=Counter)


class _Expiry:
    def __init__(self, context: HistoryContext) -> None:
        self._context = context
        self._keep = context.settings.outbox.keep
        self._doubtful_since: dict[str, float] = {}  # by subject, on the monotonic clock
        self._unavailable_since: dict[str, float] = {}  # by service, on the monotonic clock
        self._throttle = LogThrottle(WARNING_INTERVAL_SECONDS)
        self.interval = min(
            max(self._keep.total_seconds() / PASSES_PER_KEEP, MIN_INTERVAL_SECONDS), MAX_INTERVAL_SECONDS
        )

    async def run_pass(self, run: JobRun) -> float:
        """Check every expired row once, and return the seconds until the next pass."""
        started_at = time.monotonic()
        totals = _Totals()

        async with open_tracker(self._context, run.databases, is_bulk=True) as tracker:
            tracker.observer.scan_limit = BACKGROUND_SCAN_SECONDS
            for tenant in await tracker.sources.tenants():
                run.record_progress()
                try:
                    await self._expire(run, tracker, tenant, totals)
                except Exception as error:  # one tenant's failure must not affect the others
                    run.record_error(error, tenant)

        restarts = self._find_restarts(tracker, started_at)
        for hold, count in totals.reasons.items():
            if count and hold.need is not Need.AFTER_RESTORE and not hold.reason.endswith(restarts):
                text = f"{hold.subject}: {count} sent rows are held beyond outbox.keep, and take disk space"
                self._warn(f"{text}, because their messages {hold.reason}", key=hold)

        doubtful = {hold.subject for hold in totals.reasons if hold.need is Need.POSSIBLE}
        self._doubtful_since = {subject: self._doubtful_since.get(subject, started_at) for subject in doubtful}

        repeated_seconds = (time.monotonic() - started_at) * totals.held / max(totals.checked, PAGE)
        return max(self.interval, PAUSE_FACTOR * max(repeated_seconds, tracker.observer.scanned_seconds))

    def _find_restarts(self, tracker: Tracker, now: float) -> tuple[str, ...]:
        """Return the problems of the services that may just be restarting."""
        problems = {reader.name: str(reader.problem) for reader in tracker.other_readers if reader.is_unavailable}
        self._unavailable_since = {name: self._unavailable_since.get(name, now) for name in problems}
        return tuple(problems[name] for name, since in self._unavailable_since.items() if now - since < RESTART_SECONDS)

    def _warn(self, text: str, *, key: Hold | None = None) -> None:
        if self._throttle.admit(key or text):
            logger.warning("%s", text)

    def _sent_rows(self, engine: AsyncEngine) -> SentRows:
        engine = read_committed(engine)  # at a stricter level, deletions would make relays fail or wait
        return SentRows(engine, outbox_tables(self._context.settings.tables), self._keep)

    async def _expire(self, run: JobRun, tracker: Tracker, tenant: str | None, totals: _Totals) -> None:
        source = await tracker.sources.own(tenant)
        table = self._sent_rows(source.engine)
        if (cutoff := await table.expired_before()) is None or not await may_expire_rows():
            return

        finder = HoldFinder(tracker, self._warn)
        async for rows in read_sent_rows(source, 0.0, cutoff, with_creation_time=False):
            try:
                holds = await finder.find(rows, tenant, cutoff)
            except NotPermitted as error:  # the user of a relay needs no access to the inbox
                self._warn(f"sent rows expire even if their messages are pending: {summarize_error(error)}")
                holds = {}

            held: set[int] = set()
            for hold, candidates in holds.items():
                positions = [row.position for row in self._within_limit(hold, candidates, cutoff)]
                held.update(positions)
                totals.reasons[hold] += len(positions)

            await table.delete_expired([row.position for row in rows if row.position not in held])
            totals.checked += len(rows)
            totals.held += len(held)
            run.record_progress()

    def _within_limit(self, hold: Hold, rows: Sequence[SentRow], cutoff: float) -> Sequence[SentRow]:
        """Return the rows that a hold may keep. A lasting doubt keeps none that is older than the inbox window."""
        now = time.monotonic()
        if hold.need is not Need.POSSIBLE or now - self._doubtful_since.get(hold.subject, now) < MIN_DOUBT_SECONDS:
            return rows

        limit = cutoff - (self._context.settings.worker.processed_window - self._keep).total_seconds()
        recent = [row for row in rows if row.sent_at >= limit]
        if len(recent) < len(rows):
            text = f"{hold.subject}: sent rows that are older than worker.processed_window are no longer held"
            self._warn(f"{text}, although their messages {hold.reason}")
        return recent
