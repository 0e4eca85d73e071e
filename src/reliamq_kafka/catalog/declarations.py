"""Remembers the topics and groups that this process has seen, so that they can be declared again after a loss."""

from __future__ import annotations

import logging
from collections.abc import Iterable
from dataclasses import dataclass, field, replace

from reliamq.parts.data_loss import report_data_loss
from reliamq.spi import TopicSpec
from reliamq_kafka.catalog.internal_topics import GROUPS_TOPIC
from reliamq_kafka.wire.admin import Admin
from reliamq_kafka.wire.anchors import Anchor
from reliamq_kafka.wire.divergence import anchor_before

__all__ = ["Declarations", "DeclaredTopic", "TableVersion", "ids_differ", "read_table_version"]

logger = logging.getLogger("reliamq.kafka")


@dataclass(frozen=True, slots=True)
class DeclaredTopic:
    """A topic as this process declared it, with Kafka's topic id and its last known number of partitions."""

    spec: TopicSpec
    topic_id: str
    partitions: int


@dataclass(frozen=True, slots=True)
class TableVersion:
    """A state of the table of groups: Kafka's id of its topic, and the anchor of its last record batch."""

    topic_id: str
    anchor: Anchor | None


@dataclass(slots=True)
class Declarations:
    """What one backend knows about the declarations on its cluster.

    Attributes:
        topics: The topics that this process has declared, by name.
        groups: The groups of each topic, including topics and groups that other applications have declared. When
            a group may be gone, the whole dictionary is replaced, so that publishers notice it cheaply.
        table: The last known state of the table of groups.
        lost: The topics whose declaration the cluster has lost, until they are declared again.
        needs_refresh: Whether `groups` may be outdated although `table` is current.
    """

    topics: dict[str, DeclaredTopic] = field(default_factory=dict)
    groups: dict[str, frozenset[str]] = field(default_factory=dict)
    table: TableVersion | None = None
    lost: set[str] = field(default_factory=set)
    needs_refresh: bool = True

    def add_topic(self, topic: DeclaredTopic) -> None:
        """Remember a declared topic. If it replaces one, report that now, because no later check could notice it."""
        name = topic.spec.name
        if name in self.topics and ids_differ(self.topics[name].topic_id, topic.topic_id):
            self.report_loss(name, "the topic was created again")
        self.topics[name] = topic

    def report_loss(self, topic: str, evidence: str) -> None:
        """Report a loss, if this process has declared the topic and does not know of the loss yet."""
        if topic in self.topics and topic not in self.lost:
            report_data_loss(logger, f"topic '{topic}'", evidence, since=None)

    def add_groups(self, topic: str, groups: Iterable[str]) -> None:
        """Remember that a topic exists and has these groups."""
        self.groups[topic] = self.groups.get(topic, frozenset()).union(groups)

    def note_partitions(self, topic: str, count: int) -> None:
        """Remember that a topic has this many partitions now, so that it gets as many after a loss."""
        declared = self.topics.get(topic)
        if declared is not None and count > declared.partitions:
            self.topics[topic] = replace(declared, partitions=count)

    def remove_group(self, topic: str, group: str) -> None:
        """Forget a group that was deleted."""
        if topic in self.groups:
            self.groups = {**self.groups, topic: self.groups[topic] - {group}}

    def was_routable(self, topic: str, group: str | None) -> bool:
        """Return whether a message had a recipient when the cluster was last seen intact.

        Args:
            topic: The message's topic.
            group: The only group that the message is for, or None if it is for all groups.
        """
        groups = self.groups.get(topic, frozenset())
        if group is not None:
            return group in groups

        declared = self.topics.get(topic)
        return bool(groups) or (declared is not None and declared.spec.foreign is not None)


def ids_differ(first: str, second: str) -> bool:
    """Return whether two ids belong to different topics. Before Kafka 2.8 there is none, and an upgrade assigns one."""
    return first != second and all(known.strip("0") for known in (first, second))


async def read_table_version(admin: Admin) -> TableVersion | None:
    """Return the current state of the table of groups, or None if it is missing or has no leader.

    Raises:
        BrokerUnavailable: The cluster did not answer.
        KafkaError: The table's leader did not answer.
    """
    access, _ = await admin.describe_access([GROUPS_TOPIC])
    logs = await admin.logs(GROUPS_TOPIC) if access[GROUPS_TOPIC].exists else ()
    if not logs:
        return None

    return TableVersion(access[GROUPS_TOPIC].id, await anchor_before(admin, logs[0], logs[0].end))
