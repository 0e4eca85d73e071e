"""One round of continuous reconciliation for one outbox.

A round checks the newly sent messages once. It repeats older checks only within budgets, which grow with the traffic
and not with the backlog: often for segments that are open or unknown, and rarely for the others. A check that
resolves messages costs no budget, so the result follows a repair as fast as the rows can be read.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime

from sqlalchemy import func, or_, select

from reliamq.history.reconciliation.continuous.affected import sum_of
from reliamq.history.reconciliation.continuous.counting import count_unlisted_losses
from reliamq.history.reconciliation.continuous.coverage import Coverage, find_coverage
from reliamq.history.reconciliation.continuous.noticed import NoticedLosses
from reliamq.history.reconciliation.continuous.progress import ReconciliationProgress, Segment, SegmentState
from reliamq.history.reconciliation.continuous.restores import RestoreDetector
from reliamq.history.reconciliation.continuous.unknown_log import UnknownLog
from reliamq.history.reconciliation.reconciler import Reconciler
from reliamq.history.results import AffectedGroup, Reconciliation
from reliamq.history.storage.sources import Source
from reliamq.history.tracking.tracker import Tracker
from reliamq.outbox.table import outbox_tables
from reliamq.parts.data_loss import REPAIR_COMMAND
from reliamq.runtime.backoff import exponential_delay

__all__ = ["Round"]

logger = logging.getLogger("reliamq.history")

DELAY_SECONDS = 10.0
"""Younger messages are left to the next round: their sent rows may not be committed yet, and most are still pending."""
LATE_COMMIT_SECONDS = 120.0
SEGMENT_ROWS = 10_000
OVERHEAD_ROWS = 500
"""What checking a segment costs in addition to its rows."""
MIN_ROUND_SECONDS = 5.0
MAX_REPAIR_DELAY_SECONDS = 3600.0
MAX_UNLISTED_SECONDS = 3600.0
"""Until this age, a message that may be in a backlog that is only counted raises no alarm."""
MAX_LOGGED_IDS = 5


@dataclass(frozen=True, slots=True)
class Budget:
    """How many rows a round may check again.

    Attributes:
        name: The key of its cursor and its debt in `ReconciliationProgress`.
        state: The segments that it is for.
        rows_per_second: The rows for each second of `reconcile.every`.
        rows_per_new_row: The additional rows for each newly sent row.
    """

    name: str
    state: SegmentState
    rows_per_second: float
    rows_per_new_row: float


RECHECK = Budget("recheck", state="open", rows_per_second=500, rows_per_new_row=1.0)
UNKNOWN = Budget("unknown", state="unknown", rows_per_second=250, rows_per_new_row=1.0)
"""Separate from `RECHECK`, so that messages which stay unknown do not delay the detection of a loss."""
SWEEP = Budget("sweep", state="verified", rows_per_second=25, rows_per_new_row=0.1)
"""Finds what has changed behind `verified_until`, such as an inbox row that was deleted by hand."""


class Round:
    """Advances the progress of one outbox. The caller holds its lock, and stores `progress` afterwards.

    Args:
        source: The outbox.
        tracker: Reads the databases and the broker.
        progress: The state after the last round, or None. It is not changed.
        now: The time of the outbox's database.
        unknown_log: Logs unknown messages. It outlives the round.

    Attributes:
        progress: The state.
        restores: Withdraws the results that a restore has invalidated.
        checked_at: The time of the result. It accounts for every loss that was noticed earlier, if it is settled.
        is_settled: False while the results may not show the whole extent of a loss.
    """

    def __init__(
        self,
        source: Source,
        tracker: Tracker,
        progress: ReconciliationProgress | None,
        now: float,
        unknown_log: UnknownLog,
    ) -> None:
        settings = tracker.context.settings
        self._unknown_log = unknown_log
        self._source = source
        self._tracker = tracker
        self._may_repair = settings.reconcile.repair
        self._every = settings.reconcile.every.total_seconds()
        self._now = now
        self._horizon = _to_milliseconds(now - DELAY_SECONDS)
        self._kept_since = _to_milliseconds(now - settings.outbox.keep.total_seconds())
        self._deadline = tracker.observer.working_time() + max(self._every, MIN_ROUND_SECONDS)
        self._prefix = "" if source.tenant is None else f"tenant '{source.tenant}': "
        self._checked: set[float] = set()  # the starts of the segments that this round has checked
        self._initial = progress or ReconciliationProgress(checked_until=self._kept_since)
        self._has_new_consumers = False
        self.progress = self._initial.copy()
        self.checked_at = now
        self.is_settled = False
        self.restores = RestoreDetector(settings, self.progress)

    async def run(self, *, has_new_consumers: bool) -> None:
        """Check as much as the budgets and the time allow. Raises the errors of the outbox's database."""
        self._has_new_consumers = has_new_consumers
        had_missing = bool(self.progress.missing)
        await self._include_held_rows()
        self._expire()
        if has_new_consumers:
            self.progress.rewind(self._kept_since)
        if self.progress.checked_until > self._now:  # the clock has stepped back, so new rows would be left out
            self.progress.rewind(self._horizon)

        tenant = self._source.tenant
        noticed = NoticedLosses(self.progress, await self._tracker.loss_readers(tenant), self._tracker.created_at)
        await self.restores.start(await self._tracker.readers(tenant), noticed)
        await self._detect_late_rows()
        if self._may_repair:
            await self._repair()

        new_rows = await self._check_new()
        await self._check_withdrawn()

        # Missing messages have their own turn, so that another group's backlog does not delay the result of a repair
        for budget in (replace(RECHECK, name="missing", state="missing"), RECHECK, UNKNOWN, SWEEP):
            await self._check_again(budget, new_rows)

        reconciler = Reconciler(self._tracker, skips_external=True)
        counted = await count_unlisted_losses(self.progress, reconciler, self._tracker.observer, tenant)
        if counted is not None:
            self._log(counted, is_news=not had_missing, was_repaired=False)

        await self.restores.finish(self._checked, noticed)
        self.progress.compact()
        self.checked_at = noticed.read_at
        self.is_settled = self.restores.is_settled and self.progress.checked_until >= noticed.latest

    def discard(self) -> None:
        """Forget the results of `run`. The next round will not see the new consumers as new, so they still count."""
        self.progress = self._initial.copy()
        if self._has_new_consumers:
            self.progress.rewind(self._kept_since)

    async def coverage(self) -> Coverage:
        """Return what the progress covers after `run`."""
        is_caught_up = self.progress.checked_until >= self._horizon
        return await find_coverage(self._tracker, self._source.tenant, self._kept_since, is_caught_up=is_caught_up)

    async def _include_held_rows(self) -> None:
        """Extend the range to the rows that relays hold beyond `outbox.keep`."""
        sent_at = outbox_tables(self._source.tables).sent.c.sent_at
        async with self._source.reading.connect() as connection:
            oldest = await connection.scalar(select(func.min(sent_at)))
        if oldest is None:
            return

        progress = self.progress
        self._kept_since = min(self._kept_since, _to_milliseconds(oldest))
        if oldest < (progress.segments[0].start if progress.segments else progress.checked_until):
            progress.rewind(self._kept_since)

    def _expire(self) -> None:
        progress = self.progress
        expired = progress.expire(self._kept_since)

        # Relays check a row before they delete it, unless they have an older version or lack a permission
        if unverified := [segment for segment in expired if segment.missing]:
            logger.warning(
                "%ssent rows from before %s have expired before they were verified, including %d missing messages; "
                "raise outbox.keep",
                self._prefix,
                _as_datetime(self._kept_since).isoformat(timespec="seconds"),
                sum(segment.missing for segment in unverified),
            )
        progress.checked_until = max(progress.checked_until, self._kept_since)

    async def _detect_late_rows(self) -> None:
        """Go back if a range has gained rows since its check, from a delayed commit of a relay or a restore."""
        since = self._horizon - max(LATE_COMMIT_SECONDS, 3 * self._every)
        recent = [segment for segment in self.progress.segments if segment.end > since]

        if recent and await self._count(recent[0].start, recent[-1].end) > sum(segment.size for segment in recent):
            self.progress.rewind(recent[0].start)

        empty = [segment for segment in self.progress.segments if not segment.size and segment.end <= since]
        if empty and await self._has_rows(empty):
            self.restores.withdraw()

    # --- choosing the segments -------------------------------------------------------------------------------------

    async def _repair(self) -> None:
        """Republish what an earlier round found missing too, oldest first, so that each key keeps its order."""
        for segment in self.restores.repairable():
            has_loss = segment.missing or (segment.unknown and self.restores.presumes_loss(segment))
            rest = segment if has_loss and segment.repair_after <= self._now else None
            while rest is not None and self._has_time:
                rest = self.progress.update(rest, await self._check(rest, repair=True))

    async def _check_withdrawn(self) -> None:
        """Renew the results after a restore, without a budget. The newest come first, because they have the loss."""
        while (rest := self.restores.next_withdrawn()) is not None:
            while rest is not None:
                rest = self.progress.update(rest, await self._check(rest))
            if not self._has_time:
                break

    async def _check_new(self) -> int:
        """Check the messages that no round has checked yet, and return their number."""
        rows = 0
        while self.progress.checked_until < self._horizon:
            segment = await self._check(Segment(self.progress.checked_until, self._horizon))
            self.progress.append(segment)
            rows += segment.size
            if not self._has_time:
                break
        return rows

    async def _check_again(self, budget: Budget, new_rows: int) -> None:
        """Check segments in rotation. A segment that exceeds the budget is paid for by the next rounds."""
        progress = self.progress
        earned = budget.rows_per_second * self._every + budget.rows_per_new_row * new_rows
        balance = earned - progress.debts.get(budget.name, 0.0)

        while balance > 0 and (old := self._next_segment(budget)) is not None:
            new = await self._check(old)
            progress.update(old, new)
            progress.cursors[budget.name] = new.end
            if not _has_improved(old, new):
                balance -= new.size + OVERHEAD_ROWS
            if not self._has_time:
                break

        progress.debts[budget.name] = max(0.0, -balance)

    def _next_segment(self, budget: Budget) -> Segment | None:
        progress = self.progress
        candidates = [
            segment
            for segment in progress.segments
            if segment.state == budget.state and segment.start not in self._checked
        ]

        cursor = progress.cursors.get(budget.name, 0.0)
        cycle_end = progress.cycle_ends.get(budget.name, 0.0)
        if ahead := [segment for segment in candidates if cursor <= segment.start < cycle_end]:
            return ahead[0]

        # A cycle has a fixed end, or else new segments could keep it from ever returning to the old ones
        progress.cycle_ends[budget.name] = progress.checked_until
        return next(iter(candidates), None)

    @property
    def _has_time(self) -> bool:
        # A longer pause after the round pays for long backlogs
        return self._tracker.observer.working_time() < self._deadline

    # --- checking one segment --------------------------------------------------------------------------------------

    async def _check(self, old: Segment, *, repair: bool = False) -> Segment:
        """Return the new result for a segment, or for its start if it has more than `SEGMENT_ROWS` rows."""
        self._checked.add(old.start)
        end, size = await self._measure(old.start, old.end)
        if not size:
            return Segment(old.start, end)

        reconciler = Reconciler(self._tracker, skips_external=True)
        await reconciler.check(_as_datetime(old.start), _as_datetime(end), self._source.tenant)
        if repair and self.restores.presumes_loss(old):
            reconciler.presume_losses(is_loss_known=True)
        elif reconciler.missing > old.missing:
            self.restores.note_loss()

        repair = repair and reconciler.missing > 0 and await self.restores.allows_repair()
        if repair:
            await reconciler.repair()

        result = reconciler.result()
        open_since = reconciler.open_since.get(self._source.tenant)
        is_overdue = open_since is not None and self._now - open_since > MAX_UNLISTED_SECONDS
        affected = _affected_groups(reconciler, result, counts_unlisted=is_overdue)
        new = Segment(old.start, end, size, open_since=open_since).with_groups(affected)
        self._log(result, is_news=new.missing > old.missing, was_repaired=repair and reconciler.missing > 0)
        if new.unknown:
            self._unknown_log.report(result)

        if open_since is None:
            return new
        if not result.is_complete and end >= old.end:  # an unreachable server hides findings, but does not resolve them
            new = new.with_findings_of(old)
        if repair and reconciler.missing:
            delay = exponential_delay(self._every, steps=old.repairs + 1, ceiling=MAX_REPAIR_DELAY_SECONDS)
            return replace(new, repairs=old.repairs + 1, repair_after=self._now + delay)
        return replace(new, repairs=old.repairs, repair_after=old.repair_after)

    async def _measure(self, start: float, end: float) -> tuple[float, int]:
        """Return where a segment must end to have about `SEGMENT_ROWS` rows at most, and how many it then has."""
        sent_at = outbox_tables(self._source.tables).sent.c.sent_at
        first_excess = select(sent_at).where(sent_at >= start).order_by(sent_at).offset(SEGMENT_ROWS).limit(1)

        async with self._source.reading.connect() as connection:
            excess_at = await connection.scalar(first_excess)

        if excess_at is not None:  # the rows of a relay's batch may all have the same time, so round up
            end = min(end, _to_milliseconds(excess_at + 0.002))
        return end, await self._count(start, end)

    async def _count(self, start: float, end: float) -> int:
        sent_at = outbox_tables(self._source.tables).sent.c.sent_at
        async with self._source.reading.connect() as connection:
            return await connection.scalar(select(func.count()).where(sent_at >= start, sent_at < end)) or 0

    async def _has_rows(self, segments: list[Segment]) -> bool:
        sent_at = outbox_tables(self._source.tables).sent.c.sent_at
        ranges = [select(sent_at).where(sent_at >= segment.start, sent_at < segment.end) for segment in segments]
        async with self._source.reading.connect() as connection:
            return bool(await connection.scalar(select(or_(*[rows.exists() for rows in ranges]))))

    def _log(self, result: Reconciliation, *, is_news: bool, was_repaired: bool) -> None:
        for totals in result.groups:
            subject = f"{self._prefix}topic '{totals.topic}', group '{totals.group}'"
            if totals.missing and is_news and not totals.missing_ids:
                text = (
                    "%s: at least %d messages are missing; they can be listed and repaired when the group has caught up"
                )
                logger.error(text, subject, totals.missing)
            elif totals.missing and is_news:
                ids = ", ".join(totals.missing_ids[:MAX_LOGGED_IDS])
                text = "%s: %d sent messages are missing, such as %s; to recover them, run '%s' in this application"
                logger.error(text, subject, totals.missing, ids, REPAIR_COMMAND)
            if totals.missing and was_repaired:
                logger.warning("%s: republished %d of %d missing messages", subject, totals.repaired, totals.missing)

        if was_repaired and sum(totals.repaired for totals in result.groups) < result.missing:
            logger.warning("%sthe repair is incomplete: %s", self._prefix, "; ".join(result.notes))


def _affected_groups(
    reconciler: Reconciler, result: Reconciliation, *, counts_unlisted: bool
) -> Sequence[AffectedGroup]:
    groups = []
    for totals in result.groups:
        unknown = totals.unknown if counts_unlisted else totals.unknown - reconciler.unlisted_in(totals)
        groups.append(
            AffectedGroup(totals.topic, totals.group, totals.service, totals.missing, unknown, totals.diverged)
        )
    return sum_of(groups)


def _has_improved(old: Segment, new: Segment) -> bool:
    if new.missing < old.missing or new.diverged < old.diverged:
        return True
    return new.state != old.state and not new.is_open


def _to_milliseconds(seconds: float) -> float:
    """Round a time down, to a value that a datetime represents exactly."""
    return math.floor(seconds * 1000) / 1000


def _as_datetime(seconds: float) -> datetime:
    return datetime.fromtimestamp(seconds, UTC)
