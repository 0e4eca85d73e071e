"""Deletes old messages that every group has finished.

Kafka's own retention would also delete unfinished messages, so topics are created with unlimited retention (C9).
Records are deleted only from topics that reliamq created or that an operator passed to `reliamq adopt`, and only if no
consumer group, including those of external systems, may still need them.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Mapping, Sequence

from reliamq_kafka.catalog.groups import DeclaredGroup, GroupTable, retention_of
from reliamq_kafka.catalog.permissions import MissingAcl, not_permitted
from reliamq_kafka.settings import KafkaSettings
from reliamq_kafka.wire.admin import Admin
from reliamq_kafka.wire.consumers import TIMEOUT_SECONDS, bounded
from reliamq_kafka.wire.divergence import safe_offset

__all__ = ["trim_topic"]


async def trim_topic(admin: Admin, settings: KafkaSettings, topic: str) -> Mapping[int, int]:
    """Delete the messages that all groups have finished and that are older than the retention.

    Several processes may run this concurrently.

    Returns:
        The number of deleted records, by partition.

    Raises:
        NotPermitted: ACLs may hide consumer groups from this user. Nothing was deleted.
        BrokerUnavailable: The cluster did not respond. As after a cancellation, some messages may have been deleted,
            and the deletion may still be in progress.
    """
    async with bounded(settings, f"trimming topic {topic}", 2 * TIMEOUT_SECONDS):
        catalog = GroupTable(admin, settings)
        declared = await catalog.all()
        groups = declared.get(topic, ())
        partitions = await admin.partitions(topic) if groups else None
        if not partitions or not await catalog.is_managed(topic):
            return {}

        # Read the offsets before the log. Messages that a group finishes meanwhile are left for the next run.
        finished = await _finished_below(admin, groups, [part.number for part in partitions])
        if not finished:
            return {}

        # The records have broker timestamps, so clock skew keeps finished messages for a longer or shorter time.
        oldest = max(0, int((time.time() - retention_of(groups).total_seconds()) * 1000))
        logs = await admin.logs(topic, finished)
        first = {log.partition: log.first for log in logs}
        expired = await admin.offsets_at([log for log in logs if finished[log.partition] > log.first], oldest)
        limits = {log.partition: min(finished[log.partition], offset) for log, offset in expired.items()}
        if any(limit > first[number] for number, limit in limits.items()):
            own_groups = {group.id for topic_groups in declared.values() for group in topic_groups}
            read = await _read_by_others(admin, settings, topic, [part.number for part in partitions], own_groups)
            limits = {number: min(limit, read.get(number, limit)) for number, limit in limits.items()}

        limits = {number: limit for number, limit in limits.items() if limit > first[number]}
        limits = await _below_divergence(admin, topic, groups, limits) if limits else {}
        new_starts = await admin.delete_before(topic, limits) if limits else {}
    return {number: start - first[number] for number, start in new_starts.items()}


async def _finished_below(admin: Admin, groups: Sequence[DeclaredGroup], numbers: Sequence[int]) -> dict[int, int]:
    """Return, for each of these partitions, the offset below which all groups have finished all messages.

    A partition in which some group has no committed offset is omitted.
    """
    committed = [await admin.committed(group.id, group.topic, numbers) for group in groups]
    return {
        number: min(offsets[number] for offsets in committed)
        for number in numbers
        if all(number in offsets for offsets in committed)
    }


async def _below_divergence(
    admin: Admin, topic: str, groups: Sequence[DeclaredGroup], limits: Mapping[int, int]
) -> dict[int, int]:
    """Lower the limits where a group committed its offset before the log was truncated, and has not read it since."""
    commits = [await admin.commits(group.id, topic, list(limits)) for group in groups]

    lowered = {}
    for log in await admin.logs(topic, limits):
        offsets = [await safe_offset(admin, log, commit.get(log.partition, (0, ""))) for commit in commits]
        limit = min(limits[log.partition], *offsets)
        if limit > log.first:
            lowered[log.partition] = limit
    return lowered


async def _read_by_others(
    admin: Admin, settings: KafkaSettings, topic: str, numbers: Sequence[int], own_groups: Collection[str]
) -> Mapping[int, int]:
    """Return, for each of these partitions, the lowest committed offset of the external groups that consume the topic.

    The result is empty if there are no such groups.

    Raises:
        NotPermitted: ACLs may hide consumer groups from this user.
    """
    if "Describe" not in await admin.group_operations("*"):
        raise not_permitted(settings, [MissingAcl(["Describe"], "group '*'")])

    committed = [await admin.committed(group, topic, numbers) for group in await admin.groups() - set(own_groups)]
    active = [offsets for offsets in committed if offsets]
    # A group without an offset in a partition still needs all its records.
    return {number: min(offsets.get(number, 0) for offsets in active) for number in numbers if active}
