"""Answers the questions about groups. Each function takes the records on which its answer depends."""

from __future__ import annotations

import logging
import math
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING

from reliamq.group_catalog.observation import Observation
from reliamq.group_catalog.tags import read_tags
from reliamq.runtime.errors import summarize_error
from reliamq.spi import ReliamqError, TopicSpec
from reliamq.stores.progress_table.deployment_state import DeploymentState, GroupRecord
from reliamq.topics.groups import GroupKey

if TYPE_CHECKING:  # they load SQLAlchemy
    from reliamq.stores.group_table.rows import RecordedGroup, RecordedGroups
    from reliamq.stores.progress_table.reconciliation import ObservedGroup

__all__ = [
    "ServiceGroups",
    "find_deleted",
    "find_lacking",
    "find_retired",
    "known_groups",
    "locally_recorded",
    "own_groups",
    "receives_since",
    "recorded_since",
    "services_with_handlers",
]

logger = logging.getLogger("reliamq.deployment")

ServiceGroups = tuple[str | None, "RecordedGroups"]
"""A name in the setting `services`, or None for this application, and the groups in one of its databases."""


# --- known groups ----------------------------------------------------------------------------------------------------


def known_groups(
    topic: str, recorded: Sequence[ServiceGroups], listed: Collection[str], declared: Collection[str]
) -> Sequence[str]:
    """Return the groups of a topic that the broker has listed, the application declares, or a database has recorded."""
    # Without what other services have only seen, so that a retired group need not be deleted in every database
    names = {
        name
        for service, groups in recorded
        for (its_topic, name), group in groups.by_key.items()
        if its_topic == topic and group.rows and (service is None or not group.is_only_discovered)
    }
    current = {name for name in names if not _is_retired([groups.of(topic, name) for _, groups in recorded])}
    return sorted({*current, *listed, *declared})


def locally_recorded(recorded: Sequence[ServiceGroups]) -> set[GroupKey]:
    """Return the groups that the application has declared or seen, and has not retired in its own databases."""
    return {(row.topic, row.group) for service, groups in recorded if service is None for row in groups.rows}


# --- owners ----------------------------------------------------------------------------------------------------------


def own_groups(state: DeploymentState, topic: str) -> Mapping[str, GroupRecord]:
    """Return the groups of a topic that the application declares or has declared, unless they have moved since."""
    groups = state.topics[topic].groups if topic in state.topics else {}
    return {name: group for name, group in groups.items() if group.is_own}


def services_with_handlers(recorded: Sequence[ServiceGroups], group: GroupKey) -> set[str | None]:
    """Return the services that have recorded handlers of a group, however long ago."""
    return {service for service, groups in recorded if groups.of(*group).is_handled_here}


# --- removed groups --------------------------------------------------------------------------------------------------


def find_deleted(state: DeploymentState, observations: Sequence[Observation]) -> set[GroupKey]:
    """Return the groups that a broker has had and no longer has, although it has kept its data.

    `state` must be older than the observations. Otherwise, a group that was just created would be included.
    """
    deleted = set()
    for topic, name, group in _groups_of(state):
        # A group from the records of an earlier version has no broker
        former_identities = [seen for seen in observations if seen.identity in group.brokers or not group.brokers]
        is_present = any(seen.has(topic, name) for seen in observations)
        if not is_present and any(seen.lacks(topic, name) for seen in former_identities):
            deleted.add((topic, name))
    return deleted


def find_lacking(state: DeploymentState, specs: Sequence[TopicSpec], seen: Observation) -> set[GroupKey]:
    """Return the groups of these topics that another broker has had, and that this one has never had."""
    topics = {spec.name for spec in specs if spec.foreign is None}
    return {
        (topic, name)
        for topic, name, group in _groups_of(state)
        if topic in topics and group.brokers and seen.identity not in group.brokers and not seen.has(topic, name)
    }


async def find_retired(state: DeploymentState, seen: Observation, groups: Collection[GroupKey]) -> set[GroupKey]:
    """Return those of the groups that a command has deleted from a broker since they were recorded."""
    if not groups:
        return set()

    try:
        tags = await read_tags(seen.backend)
    except ReliamqError as error:  # an unwanted group does less harm than a missing one
        logger.warning("cannot read the retired groups from %s: %s", seen.url, summarize_error(error))
        return set()

    return {
        (topic, name)
        for topic, name in groups
        if tags.of(topic).removed.get(name, 0.0) > state.topics[topic].groups[name].since
    }


def _is_retired(records: Sequence[RecordedGroup]) -> bool:
    """Return whether a group was deleted on purpose, and no service has recorded it since."""
    retired_at = max(record.retired_at for record in records)
    return all(row.last_seen_at < retired_at for record in records for row in record.rows)


def _groups_of(state: DeploymentState) -> Iterator[tuple[str, str, GroupRecord]]:
    for topic, record in state.topics.items():
        for name, group in record.groups.items():
            yield topic, name, group


# --- since when ------------------------------------------------------------------------------------------------------


def recorded_since(records: Iterable[RecordedGroup], message_type: str | None) -> float:
    """Return when any database first recorded a handler, or the group for None. Infinite if none has."""
    rows = [record.whole if message_type is None else record.handlers.get(message_type) for record in records]
    return min((row.first_seen_at for row in rows if row is not None), default=math.inf)


def receives_since(observed: ObservedGroup, message_type: str, backfill_seconds: float) -> float:
    """Return the time of the oldest message that a handler must account for, or -inf if no deploy was observed.

    A new group may get messages that are up to `backfill_seconds` old.
    """
    group_start = observed.added_at.get(None, -math.inf) - backfill_seconds
    start = max(group_start, observed.added_at.get(message_type, -math.inf))
    return min(start, observed.received_since.get(message_type, math.inf))
