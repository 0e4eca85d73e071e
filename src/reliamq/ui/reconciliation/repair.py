"""The job that checks again, sends the missing messages, and verifies that their groups have handled them.

Two repairs at once, in two processes, may both send a message. That is harmless, because a message counts as missing
only if its group deduplicates.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from itertools import islice
from typing import Literal

import anyio

from reliamq.app import Reliamq
from reliamq.history.reconciliation.reconciler import Reconciler
from reliamq.history.results import GroupTotals, Reconciliation
from reliamq.spi import ReliamqError
from reliamq.ui.background import with_grace_period
from reliamq.ui.jobs import Job, JobRunner
from reliamq.ui.overview import Overview
from reliamq.ui.reconciliation.check import EPOCH, check_environment, reconciling
from reliamq.ui.reconciliation.plan import group_ref, parse_approval, plan_repair
from reliamq.ui.reconciliation.preview import RepairOrder
from reliamq.ui.reconciliation.summary import CheckSummary, read_baseline
from reliamq.ui.text import as_json

__all__ = ["RepairJob", "start_repair"]

logger = logging.getLogger("reliamq.ui")

MIN_PAUSE_SECONDS = 1.0
MAX_PAUSE_SECONDS = 20.0
PAUSE_FACTOR = 4
"""The verification pauses this many times as long as its last check took, to leave the servers to the handlers."""
MAX_IDLE_SECONDS = 300.0
"""The verification stops waiting if the number of pending messages has not fallen for this long."""
MAX_OLD_DEAD_LETTERS = 100_000
"""A job remembers this many dead letters from before the repair. Any others count as new."""


@dataclass(slots=True)
class RepairJob(Job):
    """A repair. Its state is `running` during the verification, and `done` does not imply `is_verified`.

    Attributes:
        notes: What went wrong while sending.
        summary: The final check. Its handled, pending and dead messages are only those of the repaired groups.
        old_dead_letters: Their dead letters from before the repair, which `summary` leaves out.
        is_verified: Whether those groups have handled their messages, and none is missing, unknown or diverged.
        is_outdated: Whether a further problem has been reported since the final check.
    """

    step: Literal["checking", "sending", "verifying"] = "checking"
    progress: str = ""
    notes: Sequence[str] = ()
    summary: CheckSummary | None = None
    old_dead_letters: int = 0
    is_verified: bool = False
    is_outdated: bool = False

    def compared_with(self, overview: Overview) -> RepairJob:
        """Return the job, with its verification withdrawn if that is outdated."""
        if self.summary is not None and self.summary.is_outdated(overview):
            return replace(self, is_verified=False, is_outdated=True)
        return self


def start_repair(app: Reliamq, jobs: JobRunner, order: RepairOrder, by: str, on_sent: Callable[[], None]) -> Job:
    """Start a repair, or return the active job for the same preview."""
    job = RepairJob("repair", "missing", by)
    repair = _Repair(app, job, order, on_sent)
    selection = {"count": sum(parse_approval(order.approval).values()), "until": order.until}
    return jobs.submit(job, selection, repair.send, follow_up=repair.verify, key=order)


class _Repair:
    def __init__(self, app: Reliamq, job: RepairJob, order: RepairOrder, on_sent: Callable[[], None]) -> None:
        self._app = app
        self._job = job
        self._on_sent = on_sent
        self._approved = parse_approval(order.approval)
        self._previewed_until = order.until
        self._open_since = EPOCH
        self._verify_until: datetime | None = None
        self._old_dead_letters: set[tuple[str, str]] = set()

    async def send(self) -> None:
        job = self._job

        def report_progress(text: str) -> None:
            job.progress = text
            job.done = reconciler.repaired

        job.state = "finding"
        await check_environment(self._app)
        async with reconciling(self._app, report_progress) as reconciler:
            await reconciler.examine(EPOCH, self._previewed_until)
            plan = await plan_repair(reconciler)
            plan.check_approved(self._approved)
            logger.warning("job %s is repairing: %s", job.id, as_json(plan))

            checked = reconciler.result()
            self._narrow_range(reconciler, checked)
            self._old_dead_letters = set(islice(self._dead_letters(reconciler, checked), MAX_OLD_DEAD_LETTERS))
            job.state = "running"
            job.step = "sending"
            job.total = plan.count
            try:
                await reconciler.repair()
            finally:
                report_progress("")
                job.notes = [note for note in reconciler.result().notes if note not in checked.notes]
                self._on_sent()

        for note in job.notes:
            logger.warning("job %s: %s", job.id, as_json(note))
        if job.done < job.total:
            raise ReliamqError(f"{job.total - job.done} messages were not sent; fix the cause, and repair again")

    async def verify(self) -> None:
        job = self._job
        job.step = "verifying"
        job.progress = "checking which messages have been handled"
        await self._wait_for_groups()

        job.summary = await with_grace_period(self._check_all())
        job.is_verified = job.summary.is_verified
        job.progress = ""
        logger.warning("the repair of job %s is %s", job.id, "verified" if job.is_verified else "not verified")

    async def _wait_for_groups(self) -> None:
        lowest = math.inf
        fell_at = anyio.current_time()

        while True:
            started_at = anyio.current_time()
            pending = await with_grace_period(self._count_pending())
            now = anyio.current_time()
            if pending is not None and pending < lowest:
                lowest = pending
                fell_at = now
            if pending == 0 or now - fell_at >= MAX_IDLE_SECONDS:
                return

            self._job.progress = "waiting for an unreadable server" if pending is None else f"{pending:,} still pending"
            await anyio.sleep(min(MIN_PAUSE_SECONDS + PAUSE_FACTOR * (now - started_at), MAX_PAUSE_SECONDS))

    async def _count_pending(self) -> int | None:
        """Return how many messages the repaired groups may still get, or None if a server cannot be read."""
        async with reconciling(self._app, lambda _: None) as reconciler:
            await reconciler.check(self._open_since, self._verify_until)
            result = reconciler.result()

            # A fixed end, because under traffic the newest messages are always pending
            self._verify_until = self._verify_until or result.until
            self._narrow_range(reconciler, result)
            pending = sum(totals.pending for totals in self._repaired_groups(result)) + reconciler.unlisted
        return pending if pending or result.is_complete else None

    async def _check_all(self) -> CheckSummary:
        def report_progress(text: str) -> None:
            self._job.progress = text

        baseline = await read_baseline(self._app)
        async with reconciling(self._app, report_progress) as reconciler:
            await reconciler.examine(EPOCH, self._verify_until)
            result = reconciler.result()
            old = sum(letter in self._old_dead_letters for letter in self._dead_letters(reconciler, result))

        self._job.old_dead_letters = old
        repaired = CheckSummary.of(replace(result, groups=self._repaired_groups(result)), baseline)
        summary = CheckSummary.of(result, baseline)
        return replace(
            summary, sent=repaired.sent, handled=repaired.handled, pending=repaired.pending, dead=repaired.dead - old
        )

    def _dead_letters(self, reconciler: Reconciler, result: Reconciliation) -> Iterator[tuple[str, str]]:
        """Yield the group and the id of each dead letter in the repaired groups."""
        for totals in self._repaired_groups(result):
            group = group_ref(totals)
            yield from ((group, message_id) for message_id in reconciler.dead_ids(totals))

    def _narrow_range(self, reconciler: Reconciler, result: Reconciliation) -> None:
        oldest = min([result.until.timestamp(), *reconciler.open_since.values()])
        self._open_since = datetime.fromtimestamp(math.floor(oldest), UTC)

    def _repaired_groups(self, result: Reconciliation) -> Sequence[GroupTotals]:
        """Return the groups of the preview, including those whose messages another repair has sent meanwhile."""
        return [totals for totals in result.groups if group_ref(totals) in self._approved]
