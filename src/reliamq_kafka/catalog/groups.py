"""The group table: the declared and the deleted groups, and the topics that reliamq may trim.

A group's row stays even if its offsets are deleted, so messages are still published (P3) and retained (C9) for it.

reliamq trims only the topics that it created and those that an operator passed to `reliamq adopt`. External systems
may need the records of other topics.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta

from pydantic import BaseModel, Field, ValidationError

from reliamq.spi import BrokerUnavailable
from reliamq_kafka.catalog.internal_topics import GROUPS_TOPIC, is_as_declared
from reliamq_kafka.catalog.permissions import missing_acls, not_permitted
from reliamq_kafka.catalog.tables import Row, Table, open_writer
from reliamq_kafka.settings import KafkaSettings
from reliamq_kafka.wire.admin import METADATA_DELAY_SECONDS, Admin, group_id
from reliamq_kafka.wire.concurrency import both
from reliamq_kafka.wire.consumers import bounded

__all__ = ["DeclaredGroup", "DeletedGroup", "GroupTable", "retention_of"]

DELETED_PREFIX = "deleted:"
MAX_ROW_BYTES = 1024 * 1024
RETRY_BACKOFF_SECONDS = 0.1


@dataclass(frozen=True, slots=True)
class DeclaredGroup:
    """A group that was declared on a topic.

    Attributes:
        first: The group's starting offset in each partition.
        retention: How long finished messages are kept.
    """

    topic: str
    group: str
    first: tuple[int, ...]
    retention: timedelta

    @property
    def id(self) -> str:
        """The id of the Kafka consumer group."""
        return group_id(self.topic, self.group)

    def is_added(self, partition: int) -> bool:
        """Return whether a partition may have been added to the topic after the group was declared."""
        return partition >= max(1, len(self.first))

    def start_offset(self, partition: int, start: int, end: int) -> int:
        """Return the group's starting offset in a partition with this log start offset and high watermark."""
        first = self.first[partition] if partition < len(self.first) else start  # the partition was added later
        return first if start <= first <= end else start  # out of range if, for example, the topic was recreated


class DeletedGroup(BaseModel):
    """Tells the retries of a deleted group from those of a later group with its name.

    Kafka cannot delete single records, so the retries stay in the delay topic and in the group's topic.

    Attributes:
        timestamp: The time of the deletion, in Unix milliseconds.
        ends: For each of these two topics, the high watermarks of its partitions at that time.
        is_declared_again: Whether a group has the name now. This is not stored.
    """

    timestamp: int
    ends: dict[str, dict[int, int]]
    is_declared_again: bool = Field(default=False, exclude=True)

    def owns(self, topic: str, partition: int, offset: int, timestamp: int | None) -> bool:
        """Return whether the retry at this position, which names the group, belongs to the deleted one."""
        if not self.is_declared_again:
            return True

        # Either check alone could discard a new retry: a truncated log reuses offsets, and clocks can be wrong.
        return offset < self.ends.get(topic, {}).get(partition, 0) and 0 < (timestamp or 0) <= self.timestamp


class RowValue(BaseModel):
    """The value of a row in the group table, for a group, a deleted group, or a topic that reliamq may trim.

    Attributes:
        topic_id: Kafka's id of the topic, or None in the row of a group.
        log_id: The id of the topic to which the offsets in `first` belong, or None if an older version wrote the row.
        deleted: Set only in the row of a deleted group.
    """

    # Older versions require these two in every row. Fields of newer versions are ignored.
    first: tuple[int, ...] = ()
    retention_seconds: float = 0
    topic_id: str | None = None
    log_id: str | None = None
    deleted: DeletedGroup | None = None


def retention_of(groups: Sequence[DeclaredGroup]) -> timedelta:
    """Return how long a topic must keep finished messages: the longest retention among its groups."""
    return max((group.retention for group in groups), default=timedelta(0))


class GroupTable:
    """Reads and writes the group table of a cluster. All methods can raise `BrokerUnavailable`."""

    def __init__(self, admin: Admin, settings: KafkaSettings) -> None:
        self._admin = admin
        self._settings = settings
        self._table = Table(admin, settings, GROUPS_TOPIC, MAX_ROW_BYTES)

    async def create(self, *, allow_fewer_replicas: bool = True) -> bool:
        """Create the table's topic if it is missing, and return whether it exists now; see `Table.create`."""
        return await self._table.create(allow_fewer_replicas=allow_fewer_replicas)

    async def all(self) -> Mapping[str, Sequence[DeclaredGroup]]:
        """Return all declared groups, by topic."""
        found: dict[str, list[DeclaredGroup]] = {}
        for row in await self._table.rows(lambda key: b"@" in key):
            group = self._group(row)
            found.setdefault(group.topic, []).append(group)
        return found

    async def of(self, topic: str) -> Sequence[DeclaredGroup]:
        """Return the declared groups of a topic. If it has been recreated, they start at its first message."""
        return (await self.of_each([topic]))[topic]

    async def of_each(self, topics: Sequence[str]) -> Mapping[str, Sequence[DeclaredGroup]]:
        """Like `of` for several topics, with one read of the table."""
        if not topics:
            return {}

        rows, (access, _) = await both(self._table.rows(lambda key: b"@" in key), self._admin.describe_access(topics))

        found: dict[str, list[DeclaredGroup]] = {topic: [] for topic in topics}
        for row in rows:
            if (topic := row.key.decode(errors="replace").rpartition("@")[2]) in found:
                found[topic].append(self._group(row, access[topic].id))
        return found

    async def add(self, groups: Sequence[DeclaredGroup], *, managed_topic: str | None = None) -> None:
        """Store groups, replacing their previous rows.

        Args:
            groups: The groups.
            managed_topic: A topic that reliamq may trim from now on.

        Raises:
            NotPermitted: The user may not write to the table.
        """
        topics = {group.topic for group in groups} | ({managed_topic} if managed_topic is not None else set())
        if not topics:
            return

        ids = {topic: await self.topic_id(topic) for topic in topics}
        rows = [_row(group.id, _value_of(group, ids[group.topic])) for group in groups]
        if managed_topic is not None:
            rows.append(_row(_topic_key(managed_topic), RowValue(topic_id=ids[managed_topic])))

        access, _ = await self._admin.describe_access([GROUPS_TOPIC])
        if missing := missing_acls(GROUPS_TOPIC, access[GROUPS_TOPIC], "Write"):
            raise not_permitted(self._settings, missing)
        async with open_writer(self._table, self._settings) as writer:
            await writer.put(rows)

    async def remove(self, topic: str, group: str, deleted: DeletedGroup) -> None:
        """Replace a group's row by the record of its deletion."""
        # In this order, an interrupted call leaves the group listed. All versions understand the tombstone.
        tombstone = Row(group_id(topic, group).encode(), None, [])
        async with open_writer(self._table, self._settings) as writer:
            await writer.put([_row(_deletion_key(topic, group), RowValue(deleted=deleted)), tombstone])

    async def deleted(self, *, timeout: float = METADATA_DELAY_SECONDS) -> Mapping[tuple[str, str], DeletedGroup]:
        """Return the latest deletion of each group, by topic and name. `timeout` is that of `Table.rows`."""
        rows = {row.key.decode(errors="replace"): row for row in await self._table.rows(timeout=timeout)}

        found = {}
        for key, row in rows.items():
            if key.startswith(DELETED_PREFIX) and (deleted := self._value(row).deleted) is not None:
                topic, _, group = key.removeprefix(DELETED_PREFIX).partition(":")
                deleted.is_declared_again = group_id(topic, group) in rows
                found[topic, group] = deleted
        return found

    async def is_managed(self, topic: str) -> bool:
        """Return whether reliamq created or adopted a topic, and so may trim it. The topic must exist."""
        # The first release stored no rows for topics, but all versions create them with a distinctive set of configs.
        if is_as_declared(await self._admin.topic_settings(topic, overrides_only=True)):
            return True

        key = _topic_key(topic).encode()
        topic_id = await self.topic_id(topic)
        return any(self._value(row).topic_id == topic_id for row in await self._table.rows(lambda found: found == key))

    async def topic_id(self, topic: str) -> str:
        """Wait until the broker knows a topic that was just created, and return Kafka's id of the topic."""
        async with bounded(self._settings, f"finding topic {topic}"):
            while True:
                access, _ = await self._admin.describe_access([topic])
                if access[topic].exists:
                    return access[topic].id
                await asyncio.sleep(RETRY_BACKOFF_SECONDS)

    def _value(self, row: Row) -> RowValue:
        try:
            return RowValue.model_validate_json(row.value or b"")
        except ValidationError as error:
            # Ignoring this row could let trimming delete messages that a group has not finished.
            name = row.key.decode(errors="replace")
            raise BrokerUnavailable(self._settings.url, f"{GROUPS_TOPIC}: cannot read '{name}': {error}") from error

    def _group(self, row: Row, log_id: str | None = None) -> DeclaredGroup:
        """Decode a group's row. If `log_id`, the topic's current id, shows that it was recreated, `first` is empty."""
        value = self._value(row)
        group, _, topic = row.key.decode(errors="replace").rpartition("@")
        first = value.first if log_id in (None, value.log_id) or value.log_id is None else ()
        return DeclaredGroup(topic, group, first, timedelta(seconds=value.retention_seconds))


def _value_of(group: DeclaredGroup, topic_id: str) -> RowValue:
    # Old brokers have no topic ids.
    return RowValue(first=group.first, retention_seconds=group.retention.total_seconds(), log_id=topic_id or None)


def _topic_key(topic: str) -> str:
    return f"topic:{topic}"  # has no "@", by which all versions recognize the rows of groups


def _deletion_key(topic: str, group: str) -> str:
    return f"{DELETED_PREFIX}{topic}:{group}"  # has no "@" either


def _row(key: str, value: RowValue) -> Row:
    return Row(key.encode(), value.model_dump_json(exclude_none=True).encode(), [])
