"""Follows which topics and groups continuous reconciliation has to cover, and which of them it cannot check."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from reliamq.brokers.groups import UncheckedGroup
from reliamq.history.storage.sources import Source
from reliamq.history.tracking.tracker import Tracker
from reliamq.stores.group_table.recording import discovered_group
from reliamq.stores.group_table.store import GroupTable
from reliamq.stores.progress_table.reconciliation import ObservedTopic

__all__ = ["Coverage", "find_coverage", "observe_groups"]


@dataclass(frozen=True, slots=True)
class Coverage:
    """What the result of a round covers.

    Attributes:
        topics: The topics with checked messages that are still kept.
        unchecked: Their groups that could not be checked.
        is_caught_up: Whether the check has reached the newest messages.
        observations: What to store about each topic; see `reliamq.history.tracking.deploys`.
    """

    topics: Sequence[str]
    unchecked: Sequence[UncheckedGroup]
    is_caught_up: bool
    observations: Mapping[str, ObservedTopic]


async def observe_groups(tracker: Tracker, source: Source, now: float) -> bool:
    """Record the current groups and handlers before a round. Return whether the earlier results have left some out."""
    context = tracker.context
    deploys = await tracker.deploys(source.tenant)
    every = context.settings.reconcile.every.total_seconds()
    topics = [topic for topic in {*context.topics, *deploys.topics} if not context.is_external(topic)]
    has_news = bool(topics) and not deploys.topics  # an earlier version did not ask the broker
    sighted = []

    for topic in topics:
        listing = await tracker.listing(topic)
        groups = await tracker.groups(source.tenant, topic)
        has_news |= deploys.observe(topic, groups, is_complete=listing.incomplete_reason is None, now=now, every=every)
        sighted += [
            discovered_group(topic, group.name)
            for group in groups
            if group.name in listing.names and not group.is_declared
        ]

    if sighted:
        await GroupTable(source.engine, source.tables).record(sighted)
    return has_news


async def find_coverage(tracker: Tracker, tenant: str | None, kept_since: float, *, is_caught_up: bool) -> Coverage:
    """Return what a round has covered. Topics that the application only consumes are left to their publishers."""
    deploys = await tracker.deploys(tenant)
    topics = sorted(name for name, topic in deploys.topics.items() if topic.sent_at and topic.sent_at >= kept_since)
    unchecked = [entry for topic in topics for entry in await tracker.unchecked(tenant, topic)]
    return Coverage(topics, unchecked, is_caught_up, deploys.topics)
