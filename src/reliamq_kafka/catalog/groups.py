"""The table of the declared groups, and of the topics from which reliamq may remove records.

The rows stay, also if somebody deletes the group's offsets.  So messages are still published (P3) and kept (C9) for it.

reliamq removes records only from topics that it made, and from those that an operator named in `reliamq adopt`.
Other programs may need the records of the other topics.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta

from pydantic import BaseModel, ValidationError

from reliamq.spi import BrokerUnavailable
from reliamq_kafka.catalog.own_topics import GROUPS_TOPIC, is_as_declared
from reliamq_kafka.catalog.permissions import lacking, not_permitted
from reliamq_kafka.catalog.tables import Row, Table, open_writer
from reliamq_kafka.settings import KafkaSettings
from reliamq_kafka.wire.admin import Admin, group_id
from reliamq_kafka.wire.consumers import bounded

__all__ = ["DeclaredGroup", "Groups", "retention_of"]

LARGEST_ROW = 1024 * 1024
PAUSE_SECONDS = 0.1


@dataclass(frozen=True, slots=True)
class DeclaredGroup:
    """A group that was declared on a topic.

    first: for each partition, the offset of the group's first message.  retention: how long finished messages are kept.
    """

    topic: str
    group: str
    first: tuple[int, ...]
    retention: timedelta

    @property
    def id(self) -> str:
        """Kafka's name for the group."""
        return group_id(self.topic, self.group)

    def begins_at(self, partition: int, start: int, end: int) -> int:
        """Return the group's first offset in a partition whose log has the offsets from `start` to before `end`."""
        first = self.first[partition] if partition < len(self.first) else start  # the partition was added later
        return first if start <= first <= end else start  # for example because the topic was created anew


class Value(BaseModel):
    """What the table of groups stores about a group, or about a topic from which reliamq may remove records.

    topic_id: Kafka's id of the topic; None: it is about a group.
    log_id: the id of the topic in which the group begins at `first`; None: a version without this field stored it.
    """

    # Older versions need these two in the row of a topic too; fields of later versions are ignored
    first: tuple[int, ...] = ()
    retention_seconds: float = 0
    topic_id: str | None = None
    log_id: str | None = None


def retention_of(groups: Sequence[DeclaredGroup]) -> timedelta:
    """Return how long a topic must keep finished messages: the longest time that any of its groups asks for."""
    return max((each.retention for each in groups), default=timedelta(0))


class Groups:
    """Reads and writes the declared groups of a cluster.  All methods raise BrokerUnavailable."""

    def __init__(self, admin: Admin, settings: KafkaSettings) -> None:
        self._admin, self._settings = admin, settings
        self._table = Table(admin, settings, GROUPS_TOPIC, LARGEST_ROW)

    async def create(self, *, may_have_fewer_copies: bool = True) -> bool:
        """Create the topic that stores the declared groups if it is missing, and return whether it exists now.

        may_have_fewer_copies: create it even if there are too few brokers for all its replicas.  Raises NotPermitted.
        """
        return await self._table.create(may_have_fewer_copies=may_have_fewer_copies)

    async def all(self) -> Mapping[str, Sequence[DeclaredGroup]]:
        """Return all declared groups, by topic."""
        found: dict[str, list[DeclaredGroup]] = {}
        for row in await self._table.rows(lambda key: b"@" in key):
            group = self._group(row)
            found.setdefault(group.topic, []).append(group)
        return found

    async def of(self, topic: str) -> Sequence[DeclaredGroup]:
        """Return the declared groups of a topic.  If it was made anew since, they begin with its first message."""
        suffix = f"@{topic}".encode()
        rows = await self._table.rows(lambda key: key.endswith(suffix))
        seen, _ = await self._admin.seen([topic])
        return [self._group(row, seen[topic].id) for row in rows]

    async def add(self, groups: Sequence[DeclaredGroup], *, own_topic: str | None = None) -> None:
        """Store groups, each in place of its older row.  Raises NotPermitted if the user may not write the table.

        own_topic: a topic from which reliamq may remove records from now on.
        """
        topics = {group.topic for group in groups} | ({own_topic} if own_topic is not None else set())
        if not topics:
            return
        ids = {topic: await self.topic_id(topic) for topic in topics}
        rows = [_row(group.id, _value_of(group, ids[group.topic])) for group in groups]
        if own_topic is not None:
            rows.append(_row(_topic_key(own_topic), Value(topic_id=ids[own_topic])))
        seen, _ = await self._admin.seen([GROUPS_TOPIC])
        if missing := lacking(GROUPS_TOPIC, seen[GROUPS_TOPIC], "Write"):
            raise not_permitted(self._settings, missing)
        async with open_writer(self._table, self._settings) as writer:
            await writer.put(rows)

    async def own(self, topic: str) -> bool:
        """Return whether reliamq made or adopted a topic, and so may remove its records.  The topic must exist."""
        key = _topic_key(topic).encode()
        topic_id = await self.topic_id(topic)
        if any(self._value(row).topic_id == topic_id for row in await self._table.rows(lambda one: one == key)):
            return True
        # The first version stored no rows for topics, but gave them settings that nobody else uses
        return is_as_declared(await self._admin.topic_settings(topic, its_own=True))

    async def topic_id(self, topic: str) -> str:
        """Wait until the broker knows a topic that was just created, and return Kafka's id of the topic."""
        async with bounded(self._settings, f"finding topic {topic}"):
            while True:
                seen, _ = await self._admin.seen([topic])
                if seen[topic].exists:
                    return seen[topic].id
                await asyncio.sleep(PAUSE_SECONDS)

    def _value(self, row: Row) -> Value:
        try:
            return Value.model_validate_json(row.value or b"")
        except ValidationError as error:
            # Going on without this row could remove messages that a group has not finished
            name = row.key.decode(errors="replace")
            raise BrokerUnavailable(self._settings.url, f"{GROUPS_TOPIC}: cannot read '{name}': {error}") from error

    def _group(self, row: Row, log_id: str | None = None) -> DeclaredGroup:
        """Return a row's group.  With `log_id`, the topic's id now, `first` is empty if the topic was made anew."""
        value = self._value(row)
        group, _, topic = row.key.decode(errors="replace").rpartition("@")
        first = value.first if log_id in (None, value.log_id) or value.log_id is None else ()
        return DeclaredGroup(topic, group, first, timedelta(seconds=value.retention_seconds))


def _value_of(group: DeclaredGroup, topic_id: str) -> Value:
    # Old brokers have no ids
    return Value(first=group.first, retention_seconds=group.retention.total_seconds(), log_id=topic_id or None)


def _topic_key(topic: str) -> str:
    return f"topic:{topic}"  # without the "@" by which all versions know the rows of groups


def _row(key: str, value: Value) -> Row:
    return Row(key.encode(), value.model_dump_json(exclude_none=True).encode(), [])
