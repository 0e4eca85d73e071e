"""Condenses the results of the poller into the summary that other services may read."""

from __future__ import annotations

from dataclasses import replace

from reliamq.brokers.groups import BACKFILL_PREFIX
from reliamq.monitoring.assessment import select_incidents
from reliamq.monitoring.summary import GroupCounts, GroupSummary, ServiceSummary, VerificationSummary, summarize_group
from reliamq.runtime.text import visible
from reliamq.settings import Settings
from reliamq.ui.overview import GroupRow, Overview, OverviewPoller

__all__ = ["summarize_service"]


async def summarize_service(settings: Settings, poller: OverviewPoller) -> ServiceSummary:
    overview = await poller.overview()
    registry = poller.registry()
    other_groups = [
        GroupSummary(entry.topic, entry.group)
        for entry in overview.unchecked or ()
        if entry.group and not entry.group.startswith(BACKFILL_PREFIX)
    ]

    processes = registry.processes_of(overview.service)
    may_have_workers = processes is None or any("worker" in process.roles for process in processes)
    groups = [
        _summarize_group(row, may_have_workers=may_have_workers or not row.has_handlers) for row in overview.groups
    ]

    errors = [visible(trouble) for trouble in overview.troubles]
    if overview.findings is None and not errors:
        errors.append("The audit has not finished yet.")

    return ServiceSummary(
        name=overview.service,
        database_id=registry.database_id,
        topics=sorted(spec.name for spec in poller.specs),
        groups=[*groups, *other_groups],
        processes=processes,
        outbox_oldest_seconds=_outbox_age(overview, has_outbox=poller.has_outbox),
        parked=overview.outbox.parked if overview.outbox else 0,
        verification=_summarize_verification(overview),
        is_reconciling=overview.is_reconciling,
        database_loss=poller.losses().get("database"),
        broker_loss=poller.losses().get("broker"),
        findings=select_incidents(overview.deployment, overview.findings or ()),
        errors=errors,
        peers=[(name, service.url) for name, service in settings.services.items()],
        gaps=poller.gaps(),
    )


def _summarize_group(row: GroupRow, *, may_have_workers: bool) -> GroupSummary:
    group = GroupSummary(row.topic, row.group)
    if row.status is not None:
        group = summarize_group(row.status)
        if not may_have_workers:  # then even an estimate is exact
            group = replace(group, consumers=len(row.status.members))

    is_paused = row.paused_since is not None
    return replace(group, is_own=row.has_handlers, is_paused=is_paused, is_undeclared=row.is_undeclared)


def _outbox_age(overview: Overview, *, has_outbox: bool) -> float | None:
    if overview.outbox is None:
        return None if has_outbox else 0
    return overview.outbox.oldest_seconds or 0


def _summarize_verification(overview: Overview) -> VerificationSummary | None:
    if (status := overview.reconciliation) is None:
        return None

    return VerificationSummary(
        checked_at=status.checked_at,
        verified_until=status.verified_until,
        is_complete=status.is_complete,
        is_stale=overview.is_reconciliation_stale,
        topics=list(status.topics),
        missing=status.missing,
        unknown=max(0, status.unknown - status.diverged),
        diverged=status.diverged,
        affected=[
            GroupCounts(each.topic, each.group, each.missing, max(0, each.unknown - each.diverged), each.diverged)
            for each in status.affected
        ],
        unchecked=[(entry.topic, entry.group) for entry in status.unchecked],
    )
