"""Removes old messages that every group has finished.

Kafka's own retention would also remove unfinished messages, so topics are created without it (C9).  Records are removed
only from topics that reliamq made or that an operator named in `reliamq adopt`, and only if no consumer group, also
of other programs, may still need them.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Mapping, Sequence
from datetime import timedelta

from aiokafka import AIOKafkaConsumer, TopicPartition

from reliamq_kafka.catalog.groups import DeclaredGroup, Groups, retention_of
from reliamq_kafka.catalog.permissions import Missing, not_permitted
from reliamq_kafka.settings import KafkaSettings
from reliamq_kafka.wire.admin import Admin
from reliamq_kafka.wire.consumers import ANSWER_SECONDS, bounded, log_bounds, open_consumer
from reliamq_kafka.wire.divergence import safe_offset

__all__ = ["trim_topic"]


async def trim_topic(admin: Admin, settings: KafkaSettings, topic: str) -> Mapping[int, int]:
    """Remove the messages that all groups have finished and that are older than the retention.

    Return how many were removed, by partition.  Several processes may do it at once.
    Raises NotPermitted if Kafka may hide groups from this user; then nothing was removed.
    Raises BrokerUnavailable.  After that, or when cancelled, some messages may have been removed, and more may follow.
    """
    async with bounded(settings, f"trimming topic {topic}", 2 * ANSWER_SECONDS):
        catalog = Groups(admin, settings)
        declared = await catalog.all()
        groups = declared.get(topic, ())
        partitions = await admin.partitions(topic) if groups else None
        if not partitions or not await catalog.own(topic):
            return {}
        # Asked before the log: messages that a group finishes meanwhile are left for the next time
        finished = await _finished(admin, groups, [part.number for part in partitions])
        if not finished:
            return {}
        async with open_consumer(settings) as consumer:
            bounds = await log_bounds(consumer, topic, finished)
            outdated = await _outdated(consumer, topic, bounds, retention_of(groups))
        first = {number: start for number, (start, _) in bounds.items()}
        limits = {number: min(offset, outdated[number]) for number, offset in finished.items()}
        if any(limit > first[number] for number, limit in limits.items()):
            ours = {group.id for each in declared.values() for group in each}
            read = await _read_by_others(admin, settings, topic, [part.number for part in partitions], ours)
            limits = {number: min(limit, read.get(number, limit)) for number, limit in limits.items()}
        limits = {number: limit for number, limit in limits.items() if limit > first[number]}
        limits = await _below_divergence(admin, topic, groups, limits) if limits else {}
        left = await admin.delete_before(topic, limits) if limits else {}
    return {number: low - first[number] for number, low in left.items()}


async def _finished(admin: Admin, groups: Sequence[DeclaredGroup], numbers: Sequence[int]) -> dict[int, int]:
    """Return by partition the offset below which all groups have finished all messages.

    numbers: the partitions to ask about.  One is left out of the result if a group has no offset in it.
    """
    committed = [await admin.committed(group.id, group.topic, numbers) for group in groups]
    return {
        number: min(each[number] for each in committed) for number in numbers if all(number in c for c in committed)
    }


async def _below_divergence(
    admin: Admin, topic: str, groups: Sequence[DeclaredGroup], limits: Mapping[int, int]
) -> dict[int, int]:
    """Lower the limits where a group committed its offset before the log was truncated, and has not read it since."""
    commits = [await admin.commits(group.id, topic, list(limits)) for group in groups]

    lowered = {}
    for log in await admin.logs(topic, limits):
        offsets = [await safe_offset(admin, log, each.get(log.partition, (0, ""))) for each in commits]
        limit = min(limits[log.partition], *offsets)
        if limit > log.first:
            lowered[log.partition] = limit
    return lowered


async def _read_by_others(
    admin: Admin, settings: KafkaSettings, topic: str, numbers: Sequence[int], ours: Collection[str]
) -> Mapping[int, int]:
    """Return by partition the offset below which all groups of other programs have read; empty without such groups.

    numbers: the partitions.  ours: the groups of reliamq.  Raises NotPermitted if Kafka may hide groups from this user.
    """
    if "Describe" not in await admin.may_with_group("*"):
        raise not_permitted(settings, [Missing(["Describe"], "group '*'")])
    committed = [await admin.committed(group, topic, numbers) for group in await admin.groups() - set(ours)]
    reading = [each for each in committed if each]
    # A group without an offset in a partition still needs all its records
    return {number: min(each.get(number, 0) for each in reading) for number in numbers if reading}


async def _outdated(
    consumer: AIOKafkaConsumer, topic: str, bounds: Mapping[int, tuple[int, int]], retention: timedelta
) -> dict[int, int]:
    """Return by partition the offset below which all records are older than the retention.

    bounds: by partition, where the log begins and ends.
    """
    # The records have the broker's time: if the local clock differs, finished messages are kept longer or shorter
    oldest = max(0, int((time.time() - retention.total_seconds()) * 1000))
    kept = await consumer.offsets_for_times({TopicPartition(topic, number): oldest for number in bounds})
    offsets = {part.partition: found.offset for part, found in kept.items() if found is not None}
    return {number: min(offsets.get(number, end), end) for number, (_, end) in bounds.items()}
