"""Condenses the results of the poller into the summary that other services may read."""

from __future__ import annotations

from reliamq.brokers.groups import BACKFILL_PREFIX
from reliamq.runtime.text import visible
from reliamq.settings import Settings
from reliamq.spi import Severity
from reliamq.ui.overview import GroupRow, Overview, OverviewPoller
from reliamq.ui.system.summary import FindingSummary, GroupCounts, GroupSummary, ServiceSummary, VerificationSummary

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
        findings=_summarize_findings(overview),
        errors=errors,
        peers=[(name, service.url) for name, service in settings.services.items()],
    )


def _summarize_group(row: GroupRow, *, may_have_workers: bool) -> GroupSummary:
    is_paused = row.paused_since is not None
    if (status := row.status) is None:
        return GroupSummary(
            row.topic, row.group, row.has_handlers, is_paused=is_paused, is_undeclared=row.is_undeclared
        )

    is_age_unknown = status.oldest_seconds is None and "oldest_seconds" in status.estimates
    return GroupSummary(
        row.topic,
        row.group,
        row.has_handlers,
        lag=row.lag,
        oldest_seconds=None if is_age_unknown else status.oldest_seconds or 0,
        dead_letters=None if not status.dead_letters and "dead_letters" in status.estimates else status.dead_letters,
        consumers=None if may_have_workers and "members" in status.estimates else len(status.members),
        is_paused=is_paused,
    )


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


def _summarize_findings(overview: Overview) -> list[FindingSummary]:
    """Leave out the audit's risks, which describe the setup and not an incident."""
    findings = [finding for finding in overview.deployment if finding.severity in (Severity.LOSES, Severity.RISKS)]
    findings += [finding for finding in overview.findings or () if finding.severity is Severity.LOSES]
    return [
        FindingSummary(visible(finding.summary), visible(finding.fix), finding.severity is Severity.LOSES)
        for finding in dict.fromkeys(findings)
    ]
