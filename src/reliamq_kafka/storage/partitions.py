"""Counts and adds the partitions of topics; see `reliamq.spi.AddsPartitions`.

A group's row has no starting offset for an added partition, so the group reads it from the start.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress

from aiokafka.errors import (
    GroupAuthorizationFailedError,
    InvalidPartitionsError,
    PolicyViolationError,
    TopicAuthorizationFailedError,
)

from reliamq.spi import ConfigurationError
from reliamq_kafka.catalog.declarations import Declarations
from reliamq_kafka.catalog.groups import DeclaredGroup, GroupTable
from reliamq_kafka.catalog.internal_topics import GROUPS_TOPIC, check_topic_name
from reliamq_kafka.catalog.permissions import MissingAcl, missing_acls, not_permitted
from reliamq_kafka.catalog.topics import check_partition_count
from reliamq_kafka.settings import KafkaSettings
from reliamq_kafka.storage.offsets import commit_initial_offsets
from reliamq_kafka.wire.admin import METADATA_DELAY_SECONDS, Admin, open_admin
from reliamq_kafka.wire.concurrency import map_concurrently
from reliamq_kafka.wire.consumers import TIMEOUT_SECONDS, bounded

__all__ = ["add_partitions", "count_partitions"]


async def count_partitions(settings: KafkaSettings, topics: Sequence[str]) -> Mapping[str, int]:
    """See `reliamq.spi.AddsPartitions.count_partitions`."""
    for topic in topics:
        check_topic_name(topic)

    async with open_admin(settings) as admin, bounded(settings, "counting partitions"):
        counts = await admin.partition_counts(topics)
        if unseen := [topic for topic in topics if topic not in counts]:  # missing, or hidden by ACLs
            access, _ = await admin.describe_access(unseen)
            if missing := [acl for topic in unseen for acl in missing_acls(topic, access[topic], "Describe")]:
                raise not_permitted(settings, missing)
        return counts


async def add_partitions(
    settings: KafkaSettings, declarations: Declarations, topic: str, count: int, *, dry_run: bool = False
) -> None:
    """See `reliamq.spi.AddsPartitions.add_partitions`."""
    check_topic_name(topic)
    check_partition_count(topic, count)
    operation = f"adding partitions to topic {topic}"

    async with open_admin(settings) as admin, bounded(settings, operation, 3 * TIMEOUT_SECONDS):
        access, _ = await admin.describe_access([GROUPS_TOPIC])
        if missing := missing_acls(GROUPS_TOPIC, access[GROUPS_TOPIC], "Read"):
            raise not_permitted(settings, missing)

        try:
            await _raise_count(admin, settings, topic, count, dry_run=dry_run)
        except TopicAuthorizationFailedError as error:
            raise not_permitted(settings, [MissingAcl(["Alter"], f"topic '{topic}'")]) from error
        if dry_run:
            return

        # A new publisher or consumer may ask any broker for the number.
        await admin.wait_until_known(topic, count)
        declarations.note_partitions(topic, len(await admin.wait_for_leaders(topic)))

        groups = await GroupTable(admin, settings).of(topic)
        await map_concurrently(lambda group: _commit_if_idle(admin, settings, group, count), groups)


async def _raise_count(admin: Admin, settings: KafkaSettings, topic: str, count: int, *, dry_run: bool) -> None:
    partitions = await admin.partitions(topic, timeout=METADATA_DELAY_SECONDS)
    if partitions is None:
        raise ConfigurationError(f"{settings.url} has no topic '{topic}'; declare it before adding partitions")
    if len(partitions) >= count:
        return

    try:
        await admin.create_partitions(topic, count, validate_only=dry_run)
    except (InvalidPartitionsError, PolicyViolationError) as error:
        # Kafka also refuses the request if another process was faster, or if a lost request has succeeded.
        if not await admin.has_partitions(topic, count, timeout=METADATA_DELAY_SECONDS):
            raise ConfigurationError(f"{settings.url} refuses {count} partitions for '{topic}': {error}") from error


async def _commit_if_idle(admin: Admin, settings: KafkaSettings, group: DeclaredGroup, count: int) -> None:
    """Give a group without consumers its offsets in the added partitions. Consumers commit their own."""
    added = [number for number in range(count) if group.is_added(number)]

    # Without the ACL, the audit reports missing offsets until the group's workers start.
    with suppress(GroupAuthorizationFailedError, TopicAuthorizationFailedError):
        if added and not await admin.members(group.id, group.topic):
            await commit_initial_offsets(admin, settings, group, added)
