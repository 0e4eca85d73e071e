"""Lists and deletes the declared groups of a topic (S7).

The list comes from the group table, because Kafka's own list omits groups without offsets and those that ACLs hide.
"""

from __future__ import annotations

import math
import time
from collections.abc import Mapping, Sequence

from aiokafka.errors import NonEmptyGroup

from reliamq.spi import ConfigurationError, GroupListing, return_topic
from reliamq.spi.arguments import check_name
from reliamq_kafka.catalog.checkpoints import delete_checkpoint
from reliamq_kafka.catalog.declarations import Declarations
from reliamq_kafka.catalog.groups import DeletedGroup, GroupTable
from reliamq_kafka.catalog.internal_topics import CHECKPOINTS_TOPIC, DELAYS_TOPIC, GROUPS_TOPIC, check_topic_name
from reliamq_kafka.catalog.permissions import MissingAcl, missing_acls, not_permitted
from reliamq_kafka.settings import KafkaSettings
from reliamq_kafka.wire.acls import TopicAccess
from reliamq_kafka.wire.admin import METADATA_DELAY_SECONDS, Admin, group_id, open_admin
from reliamq_kafka.wire.consumers import TIMEOUT_SECONDS, bounded
from reliamq_kafka.wire.shared_admin import shared_admin

__all__ = ["delete_group", "list_groups"]


async def list_groups(settings: KafkaSettings, topics: Sequence[str]) -> Mapping[str, GroupListing]:
    """See `reliamq.spi.ListsGroups.list_groups`."""
    for topic in topics:
        check_topic_name(topic)

    async with shared_admin(settings) as admin, bounded(settings, "listing groups", 3 * TIMEOUT_SECONDS):
        access = await _check_acls(admin, settings, {**dict.fromkeys(topics, "Describe"), GROUPS_TOPIC: "Read"})
        declared = await GroupTable(admin, settings).all()

        listings = dict.fromkeys(topics, GroupListing())
        for topic in listings.keys() & declared.keys():
            # Rows outlive their topic.
            if access[topic].exists or await admin.partitions(topic, timeout=METADATA_DELAY_SECONDS) is not None:
                listings[topic] = GroupListing(frozenset(row.group for row in declared[topic]))
        return listings


async def delete_group(settings: KafkaSettings, declarations: Declarations, topic: str, group: str) -> None:
    """See `reliamq.spi.DeletesGroups.delete_group`."""
    check_topic_name(topic)
    check_name("group name", group)
    operation = f"deleting group {group_id(topic, group)}"

    async with open_admin(settings) as admin, bounded(settings, operation, 4 * TIMEOUT_SECONDS):
        await _check_acls(admin, settings, {GROUPS_TOPIC: "Read"})
        table = GroupTable(admin, settings)
        declared_on = {row.topic for rows in (await table.all()).values() for row in rows if row.group == group}

        # The retries of an external topic are in its return topic.
        topics = [*(declared_on & {return_topic(topic)}), topic]
        await _check_deletable(admin, settings, topics, group)

        for name in topics:
            try:
                had_offsets = await admin.delete_group(group_id(name, group))
            except NonEmptyGroup as error:  # a consumer has joined just now
                raise admin.unavailable(f"{operation} was interrupted by a new consumer; stop its workers") from error

            # The row goes last, so that the group is listed until nothing else is left of it.
            if name in declared_on or (had_offsets and await admin.partitions(GROUPS_TOPIC)):
                await delete_checkpoint(admin, settings, name, group)
                await table.remove(name, group, await _deletion_now(admin, name))
            declarations.remove_group(name, group)


async def _check_deletable(admin: Admin, settings: KafkaSettings, topics: Sequence[str], group: str) -> None:
    needed = {**dict.fromkeys([*topics, DELAYS_TOPIC], "Describe"), GROUPS_TOPIC: "Write", CHECKPOINTS_TOPIC: "Write"}
    await _check_acls(admin, settings, needed, [group_id(topic, group) for topic in topics])

    for topic in topics:
        if members := await admin.members(group_id(topic, group), topic):
            names = ", ".join(member.name for member in members)
            raise ConfigurationError(
                f"group '{group}' of topic '{topic}' has live consumers ({names}), so nothing was deleted; stop its "
                "workers, and wait for the session timeout of any that was killed or has an 'instance_id'"
            )


async def _check_acls(
    admin: Admin, settings: KafkaSettings, needed: Mapping[str, str], groups_to_delete: Sequence[str] = ()
) -> Mapping[str, TopicAccess]:
    """Raise `NotPermitted` unless the user has the `needed` operation on each topic, and may delete these groups."""
    access, _ = await admin.describe_access(list(needed))
    missing = [acl for topic, operation in needed.items() for acl in missing_acls(topic, access[topic], operation)]
    missing += [
        MissingAcl(["Delete"], f"group '{group}'")
        for group in groups_to_delete
        if "Delete" not in await admin.group_operations(group)
    ]
    if missing:
        raise not_permitted(settings, missing)
    return access


async def _deletion_now(admin: Admin, topic: str) -> DeletedGroup:
    ends = {}
    for name in (topic, DELAYS_TOPIC):
        ends[name] = {log.partition: log.end for log in await admin.logs(name)}
        if len(ends[name]) < len(await admin.partitions(name) or ()):
            raise admin.unavailable(f"a partition of topic '{name}' has no leader")
    return DeletedGroup(timestamp=math.ceil(time.time() * 1000), ends=ends)
