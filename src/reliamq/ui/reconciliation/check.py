"""Runs the check of `reliamq reconcile --since all`, and keeps a bounded part of its result."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from itertools import islice
from typing import Literal

import anyio

from reliamq.app import Internals, Reliamq
from reliamq.history.reconciliation.reconciler import MAX_LISTED_IDS, Reconciler, open_reconciler
from reliamq.history.resending.commands import needs_confirmation
from reliamq.history.results import GroupTotals
from reliamq.history.tracking.observation import SCAN_SECONDS
from reliamq.history.tracking.reader import DATABASE_ERRORS
from reliamq.history.tracking.reused_ids import DIVERGED_REASONS
from reliamq.ui.background import describe_cause, with_timeout
from reliamq.ui.reconciliation.plan import RepairPlan, plan_repair
from reliamq.ui.reconciliation.summary import CheckSummary, read_baseline

__all__ = [
    "EPOCH",
    "STATES",
    "AffectedMessages",
    "CheckResult",
    "State",
    "check_all",
    "check_environment",
    "reconciling",
]

State = Literal["missing", "diverged", "unknown"]
STATES: Sequence[State] = ("missing", "diverged", "unknown")

EPOCH = datetime.fromtimestamp(0, UTC)
MAX_CACHED_IDS = 100_000
STALL_SECONDS = 3 * SCAN_SECONDS
"""A check reports no progress while it reads a long backlog, which it may do twice."""
MISSING_REASON = "the group had to handle these messages, has no record of them, and will not get them from the broker"


@dataclass(frozen=True, slots=True)
class AffectedMessages:
    """The messages that have one state in one consumer group. Here, unknown does not include diverged.

    Attributes:
        service: The service that runs the group. Null for this service, or if it is not known.
        group: Empty if no group of the topic is known.
        ids: The first ids. The list is incomplete if it is shorter than `count`.
        command: The command that replays the unknown messages, or marks the diverged ones as reviewed.
        may_repeat: Whether that replay can make a message take effect twice.
        checksum: Identifies a list of diverged messages in `POST review`.
    """

    state: State
    service: str | None
    tenant: str | None
    topic: str
    group: str
    count: int
    ids: Sequence[str] = ()
    reasons: Sequence[str] = ()
    command: str | None = None
    may_repeat: bool = False
    checksum: str | None = None


@dataclass(frozen=True, slots=True)
class CheckResult:
    """What the pages need from a check. `refusal` says why this process may not run the repair."""

    summary: CheckSummary
    affected: Sequence[AffectedMessages]
    plan: RepairPlan
    refusal: str


@asynccontextmanager
async def reconciling(app: Reliamq, on_progress: Callable[[str], None]) -> AsyncIterator[Reconciler]:
    """Yield a new reconciler. Raise TimeoutError if it stops making progress."""

    def report_progress(text: str) -> None:
        scope.deadline = anyio.current_time() + STALL_SECONDS
        on_progress(text)

    with anyio.move_on_after(STALL_SECONDS) as scope:
        await Internals(app).prepare_query()
        async with open_reconciler(Internals(app).history.snapshot()) as reconciler:
            reconciler.on_progress = report_progress
            yield reconciler

    if scope.cancelled_caught:
        raise TimeoutError(f"no progress for {STALL_SECONDS:g} s; check the broker and the databases")


async def check_environment(app: Reliamq) -> None:
    """Raise ConfigurationError if a server belongs to another environment."""
    await with_timeout(Internals(app).prepare_change())


async def check_all(app: Reliamq, on_progress: Callable[[str], None]) -> CheckResult:
    """Check all kept messages of all tenants. Nothing is changed."""
    baseline = await read_baseline(app)
    async with reconciling(app, on_progress) as reconciler:
        await reconciler.examine(EPOCH)
        result = reconciler.result()
        affected = _list_affected(reconciler, result.groups)
        plan = await plan_repair(reconciler)

    refusal = ""
    if plan.groups:
        try:
            await check_environment(app)
        except DATABASE_ERRORS as error:
            refusal = describe_cause(error)
    return CheckResult(CheckSummary.of(result, baseline), affected, plan, refusal)


def _list_affected(reconciler: Reconciler, groups: Sequence[GroupTotals]) -> Sequence[AffectedMessages]:
    lists = [(entry, ids) for totals in groups for entry, ids in _lists_of(reconciler, totals) if entry.count]
    limit = min(MAX_LISTED_IDS, 1 + MAX_CACHED_IDS // max(1, len(lists)))

    affected = [replace(entry, ids=tuple(islice(ids, min(limit, entry.count)))) for entry, ids in lists]
    return sorted(affected, key=lambda entry: (STATES.index(entry.state), entry.service or "", entry.group))


def _lists_of(reconciler: Reconciler, totals: GroupTotals) -> Iterator[tuple[AffectedMessages, Iterator[str]]]:
    place = (totals.service, totals.tenant, totals.topic, totals.group)
    missing = AffectedMessages("missing", *place, totals.missing, reasons=[MISSING_REASON])
    yield missing, reconciler.missing_ids(totals)

    diverged = AffectedMessages(
        "diverged",
        *place,
        totals.diverged,
        reasons=[reason for reason in totals.unknown_reasons if reason in DIVERGED_REASONS],
        command=totals.review_command,
        checksum=reconciler.review_checksum(totals),
    )
    yield diverged, reconciler.diverged_ids(totals)

    unknown = AffectedMessages(
        "unknown",
        *place,
        totals.unknown - totals.diverged,
        reasons=[reason for reason in totals.unknown_reasons if reason not in DIVERGED_REASONS],
        command=totals.replay_command,
        may_repeat=needs_confirmation(totals),
    )
    yield unknown, reconciler.unknown_ids(totals)
