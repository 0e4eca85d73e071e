"""Finds the publishers that must repair a loss. Nothing records a repair, so their verification has to show it."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from datetime import UTC, datetime, timedelta
from typing import Literal

from reliamq.ui.formats import abbreviate
from reliamq.ui.system.inventory import KnownService
from reliamq.ui.system.results import DataLoss, RepairDuty, Verdict, rank
from reliamq.ui.system.summary import GroupKey
from reliamq.ui.system.verification import Publisher

__all__ = ["find_losses"]

RECENT = timedelta(days=3)
"""An older loss is shown only while a publisher reports missing messages from before it."""


def find_losses(publishers: Sequence[Publisher]) -> list[DataLoss]:
    """Return the losses of all services, open ones first. Those that noticed a loss of a broker share one entry."""
    summaries = [(each.service, each.service.summary) for each in publishers if each.service.summary]
    losses = [
        _assess("database", [service], summary.database_loss, service.groups, publishers)
        for service, summary in summaries
        if summary.database_loss
    ]

    if times := [summary.broker_loss for _, summary in summaries if summary.broker_loss]:
        affected = [(service, summary) for service, summary in summaries if summary.broker_loss]
        groups = {group.key for _, summary in affected for group in summary.groups}
        losses.append(_assess("broker", [service for service, _ in affected], max(times), groups, publishers))

    return sorted(filter(_is_relevant, losses), key=lambda loss: not loss.is_open)


def _is_relevant(loss: DataLoss) -> bool:
    is_recent = loss.noticed_at > datetime.now(UTC) - RECENT
    return is_recent or any(duty.verdict.level == "critical" for duty in loss.duties)


def _assess(
    server: Literal["database", "broker"],
    services: Sequence[KnownService],
    noticed_at: datetime,
    groups: Collection[GroupKey],
    publishers: Sequence[Publisher],
) -> DataLoss:
    duties = []
    confirmed = []
    for publisher in publishers:
        its_groups = [key for key in groups if key[0] in publisher.topics]
        is_opaque = publisher.service.summary is None and not publisher.service.topics
        if not its_groups and not (groups and is_opaque):
            continue
        if verdict := _outstanding(publisher, its_groups, noticed_at):
            duties.append(RepairDuty(publisher.service.name, verdict))
        else:
            confirmed.append(publisher.service.name)

    unsent = sorted({topic for topic, _ in groups}.difference(*(publisher.topics for publisher in publishers)))
    if duties:
        advice = "Run the repair in these publishers:"
    elif confirmed:
        advice = f"Nothing that {', '.join(confirmed)} sent is missing any more."
        if unsent:
            advice += f" No known outbox has sent {abbreviate(unsent)}; repair in any service that publishes there."
    elif groups:
        advice = f"Run the repair in the publishers of {abbreviate(unsent)}. No known outbox has sent anything there."
    else:
        advice = "No consumer group is affected, so there is nothing to repair. Lost transactions stay lost."

    is_open = bool(duties or (groups and not confirmed))
    duties.sort(key=lambda duty: rank(duty.verdict.level))
    return DataLoss(server, [service.name for service in services], noticed_at, is_open, advice, duties)


def _outstanding(publisher: Publisher, groups: Collection[GroupKey], noticed_at: datetime) -> Verdict | None:
    """Return what keeps a publisher from confirming that these groups have recovered, or None."""
    service = publisher.service
    status = publisher.status
    if service.summary is None:
        return Verdict("unknown", "cannot be read", service.link())

    verdict = publisher.verdict_for(groups)
    if status is not None and status.checked_at > noticed_at:
        is_past_loss = status.verified_until is not None and status.verified_until > noticed_at
        if verdict.level == "ok" or is_past_loss:
            return None
    if verdict.level in ("critical", "warning"):
        return verdict
    return Verdict("unknown", "not verified since", service.link("reconciliation"))
