"""Commits the offsets at which a group starts."""

from __future__ import annotations

from collections.abc import Sequence

from aiokafka import TopicPartition
from aiokafka.errors import CommitFailedError
from aiokafka.structs import OffsetAndMetadata

from reliamq_kafka.catalog.groups import DeclaredGroup
from reliamq_kafka.settings import KafkaSettings
from reliamq_kafka.wire.admin import Admin, Log
from reliamq_kafka.wire.consumers import open_consumer
from reliamq_kafka.wire.divergence import anchor_before
from reliamq_kafka.wire.progress import PartitionProgress, encode

__all__ = ["commit_initial_offsets"]


async def commit_initial_offsets(
    admin: Admin, settings: KafkaSettings, group: DeclaredGroup, numbers: Sequence[int]
) -> None:
    """Commit the group's starting offset in each of these partitions where it has no committed offset."""
    committed = await admin.commits(group.id, group.topic, numbers)
    if len(committed) < len(numbers):  # only then is it worth waiting for the coordinator's replicas
        committed = await admin.commits(group.id, group.topic, numbers, stable=True)
    missing = [number for number in numbers if number not in committed]
    if not missing:
        return

    offsets = {
        TopicPartition(group.topic, log.partition): await _first_commit(admin, group, log)
        for log in await admin.logs(group.topic, missing)
    }
    async with open_consumer(settings, group.id) as consumer:
        consumer.assign([TopicPartition(group.topic, number) for number in missing])
        try:
            await consumer.commit(offsets)
        except CommitFailedError:
            return  # the group has active members, which use its starting offset where it has no commit


async def _first_commit(admin: Admin, group: DeclaredGroup, log: Log) -> OffsetAndMetadata:
    offset = group.start_offset(log.partition, log.first, log.end)
    anchor = await anchor_before(admin, log, offset)
    metadata = "" if anchor is None else encode(PartitionProgress(offset, offset, offset, anchor=anchor))
    return OffsetAndMetadata(offset, metadata)
