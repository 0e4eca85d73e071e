"""Finds the publishers that must repair a loss. Nothing records a repair, so their verification has to show it."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Literal

from reliamq.monitoring.assessment import rank, worst
from reliamq.monitoring.summary import GroupKey
from reliamq.runtime.text import abbreviate
from reliamq.ui.system.inventory import KnownService
from reliamq.ui.system.results import DataLoss, RepairDuty, Verdict
from reliamq.ui.system.verification import SendingService

__all__ = ["find_losses"]

RECENT = timedelta(days=3)
"""An older loss is shown only while a publisher reports missing messages from before it."""
ADVICE = {
    "critical": "Run the repair in these publishers:",
    "warning": "A repair does not send unknown or diverged messages. These publishers list them with the next step:",
    "unknown": "Run the repair in these publishers, unless you already have:",
}


def find_losses(publishers: Sequence[SendingService]) -> list[DataLoss]:
    """Return the losses of all services, open ones first. Those that noticed a loss of a broker share one entry."""
    summaries = [(each.service, each.service.last_summary) for each in publishers if each.service.last_summary]
    losses = [
        _assess("database", [service], summary.database_loss, service.groups, publishers)
        for service, summary in summaries
        if summary.database_loss
    ]

    if times := [summary.broker_loss for _, summary in summaries if summary.broker_loss]:
        affected = [service for service, summary in summaries if summary.broker_loss]
        topics = {topic for service in affected for topic in service.topics}
        losses.append(_assess("broker", affected, max(times), _groups_of(topics, publishers), publishers))

    return sorted(filter(_is_relevant, losses), key=lambda loss: not loss.is_open)


def _groups_of(topics: set[str], publishers: Sequence[SendingService]) -> set[GroupKey]:
    """Ask all services, because the broker may have lost the groups too. A topic without any gets an unnamed one."""
    known: set[GroupKey] = set()
    for publisher in publishers:
        known |= publisher.service.groups | publisher.service.findable_groups
        known.update(counts.key for counts in (publisher.status.affected if publisher.status else ()))

    unnamed = {(topic, "") for topic in topics.difference(topic for topic, _ in known)}
    return {key for key in known if key[0] in topics} | unnamed


def _is_relevant(loss: DataLoss) -> bool:
    is_recent = loss.noticed_at > datetime.now(UTC) - RECENT
    return is_recent or any(duty.verdict.level == "critical" for duty in loss.duties)


def _assess(
    server: Literal["database", "broker"],
    services: Sequence[KnownService],
    noticed_at: datetime,
    groups: Collection[GroupKey],
    publishers: Sequence[SendingService],
) -> DataLoss:
    unsent = {topic for topic, _ in groups}.difference(*(publisher.topics for publisher in publishers))
    duties = []
    confirmed = []
    for publisher in publishers:
        summary = publisher.service.summary
        lacks_result = summary is not None and summary.is_reconciling and publisher.status is None
        was_never_read = publisher.service.last_summary is None
        possible = unsent & publisher.service.topics if lacks_result or was_never_read else ()
        its_groups = [key for key in groups if key[0] in publisher.topics or key[0] in possible]
        is_opaque = summary is None and not publisher.service.topics
        if not its_groups and not (groups and is_opaque):
            continue
        if verdict := _outstanding(publisher, its_groups, noticed_at):
            duties.append(RepairDuty(publisher.service.name, verdict))
        elif any(topic in publisher.service.sent_topics for topic, _ in its_groups):
            confirmed.append(publisher.service.name)

    unsent_names = abbreviate(sorted(unsent))
    if duties:
        advice = ADVICE[worst(duty.verdict.level for duty in duties)]
    elif confirmed:
        advice = f"Nothing that {' or '.join(confirmed)} sent is missing any more in the affected groups."
        if unsent:
            advice += f" No known outbox has sent {unsent_names}; if another service does, repair there too."
    elif groups:
        advice = f"Run the repair in the publishers of {unsent_names}. No known outbox has sent anything there."
    else:
        advice = "No consumer group is affected, so there is nothing to repair. Lost transactions stay lost."

    is_open = bool(duties or (groups and not confirmed))
    duties.sort(key=lambda duty: rank(duty.verdict.level))
    return DataLoss(server, [service.name for service in services], noticed_at, is_open, advice, duties)


def _outstanding(publisher: SendingService, groups: Collection[GroupKey], noticed_at: datetime) -> Verdict | None:
    """Return what keeps a publisher from confirming that these groups have recovered, or None."""
    service = publisher.service
    status = publisher.status
    if service.summary is None:
        last_seen = SendingService(replace(service, summary=service.last_summary))
        if last_seen.status is not None and _outstanding(last_seen, groups, noticed_at) is None:
            return None
        if not service.url and service.last_summary is None:
            return Verdict("unknown", f"set services.{service.name}.url to see its result here")
        return Verdict("unknown", "cannot be read", service.link())

    verdict = publisher.verdict_for(groups)
    if status is not None and verdict.level == "unknown" and not publisher.can_find(groups):
        return Verdict("unknown", "its setting services lacks a consumer", service.link("reconciliation"))
    if status is not None and status.checked_at > noticed_at:
        is_past_loss = status.verified_until is not None and status.verified_until > noticed_at
        if verdict.level == "ok" or is_past_loss:
            return None
    if verdict.level in ("critical", "warning"):
        return verdict
    return Verdict("unknown", "not verified since", service.link("reconciliation"))
