"""Declares topics and groups on Kafka.

A topic that exists with other settings is left alone, and the differences are findings (S1).  A topic of another
program is never created; only its groups are declared (C13).
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from datetime import timedelta

from aiokafka import TopicPartition
from aiokafka.admin import NewTopic
from aiokafka.errors import (
    BrokerResponseError,
    CommitFailedError,
    GroupAuthorizationFailedError,
    TopicAuthorizationFailedError,
)
from aiokafka.structs import OffsetAndMetadata

from reliamq.spi import (
    BrokerUnavailable,
    ConfigurationError,
    Durability,
    Finding,
    GroupSpec,
    NotPermitted,
    Severity,
    TopicSpec,
)
from reliamq_kafka.audit.audit import audit
from reliamq_kafka.audit.rules import REPLICAS
from reliamq_kafka.audit.topics import judge_topic
from reliamq_kafka.catalog.dead_letters import dead_letters_table
from reliamq_kafka.catalog.declarations import Declarations, DeclaredTopic, read_table_version
from reliamq_kafka.catalog.groups import DeclaredGroup, Groups, retention_of
from reliamq_kafka.catalog.own_topics import (
    CHECKPOINTS_TOPIC,
    DEAD_LETTERS_TOPIC,
    DELAYS_TOPIC,
    GROUPS_TOPIC,
    KEPT,
    LOG,
    TABLE,
    check_topic_name,
    copies,
    create_checkpoints,
    create_delays,
)
from reliamq_kafka.catalog.permissions import lacking_to_use, not_permitted
from reliamq_kafka.catalog.topics import OVERHEAD_BYTES
from reliamq_kafka.settings import KafkaSettings
from reliamq_kafka.wire.admin import HEARD_SECONDS, Admin, Broker, Log, Partition, open_admin
from reliamq_kafka.wire.consumers import ANSWER_SECONDS, bounded, log_bounds, open_consumer
from reliamq_kafka.wire.divergence import anchor_before
from reliamq_kafka.wire.progress import Progress, encode
from reliamq_kafka.wire.rights import EVERYTHING, Seen

__all__ = ["KafkaStorage", "open_storage"]

WORKERS_TOPICS = (DEAD_LETTERS_TOPIC, DELAYS_TOPIC, CHECKPOINTS_TOPIC)
# Why a topic that exists otherwise is a finding, and what to do
NOT_LOWERED = "It was declared with more before, and declaring never lowers.", "Declare it with what every user needs."
TOO_LARGE = "Larger messages are rejected; none that was confirmed is lost.", "Raise the topic's max.message.bytes."
FEWER_COPIES = "It can spare one broker fewer.", "Give its partitions more replicas: kafka-reassign-partitions.sh."
SHARED = "So many workers of a group can share it.", "Ask for what is there: added partitions put keys out of order."


class KafkaStorage:
    """Declares and audits topics on one cluster; see `reliamq.spi.Storage`."""

    def __init__(self, admin: Admin, settings: KafkaSettings, declarations: Declarations) -> None:
        self._admin, self._settings = admin, settings
        self._declarations = declarations
        self._groups = Groups(admin, settings)

    async def declare(self, topics: Sequence[TopicSpec]) -> Sequence[Finding]:
        """Create the missing topics and groups; see `reliamq.spi.Storage.declare`.

        Raises ConfigurationError for a name that Kafka does not allow, or if a foreign topic is missing, and
        NotPermitted if this user lacks a right.
        """
        if not topics:
            return ()
        seen = await self._check(topics)
        await self._check_foreign([spec.name for spec in topics if spec.foreign is not None])
        replicated = any(_is_replicated(spec) for spec in topics)
        if not await self._groups.create(may_have_fewer_copies=not replicated):
            return [_too_few_brokers(self._settings.replication_factor)]
        if any(spec.groups for spec in topics) and not all(seen[name].exists for name in WORKERS_TOPICS):
            await self._create_for_workers(may_have_fewer_copies=not replicated)
        brokers, findings = await self._admin.brokers(), list[Finding]()
        if replicated:
            async with bounded(self._settings, f"looking at {GROUPS_TOPIC}", 2 * ANSWER_SECONDS):
                findings += await self._judge_groups(brokers, max(spec.durability for spec in topics))
        for spec in topics:
            async with bounded(self._settings, f"declaring topic {spec.name}", 3 * ANSWER_SECONDS):
                findings += await (self._declare if spec.foreign is None else self._join)(spec, brokers)
        if self._declarations.table is None:
            async with bounded(self._settings, f"looking at {GROUPS_TOPIC}"):
                self._declarations.table = await read_table_version(self._admin)
        return findings

    async def audit(self, topics: Sequence[TopicSpec]) -> Sequence[Finding]:
        """Read the live settings and return what is unsafe; see `reliamq.spi.Storage.audit`."""
        return await audit(self._admin, self._settings, topics)

    async def adopt(self, topic: str) -> None:
        """Let reliamq remove finished messages from a topic that it did not make.

        Raises ConfigurationError if there is no such topic, NotPermitted, BrokerUnavailable.
        """
        await self._check([TopicSpec(topic)])
        if await self._admin.partitions(topic, patience=HEARD_SECONDS) is None:
            raise ConfigurationError(f"{self._settings.url} has no topic '{topic}'")
        async with bounded(self._settings, f"adopting topic {topic}", 3 * ANSWER_SECONDS):
            await self._groups.create()
            await self._groups.add((), own_topic=topic)

    async def _check(self, topics: Sequence[TopicSpec]) -> Mapping[str, Seen]:
        """Return what this user may do with these topics and with reliamq's own.

        Raises ConfigurationError if Kafka does not allow the name of a topic, and NotPermitted if a right is missing.
        """
        for spec in topics:
            check_topic_name(spec.name)
        seen, cluster = await self._admin.seen([GROUPS_TOPIC, *WORKERS_TOPICS, *(spec.name for spec in topics)])
        judged = ["DescribeConfigs"] if any(_is_replicated(spec) for spec in topics) else []
        missing = lacking_to_use(GROUPS_TOPIC, seen[GROUPS_TOPIC], cluster, "Read", *judged)
        for spec in topics:
            may = cluster if spec.foreign is None else EVERYTHING  # ask for no right to create a foreign topic
            missing += lacking_to_use(spec.name, seen[spec.name], may, "DescribeConfigs")
        if missing:
            raise not_permitted(self._settings, missing)
        return seen

    async def _check_foreign(self, topics: Sequence[str]) -> None:
        """Raise ConfigurationError if one of these topics of other programs is missing."""
        for topic in topics:
            async with bounded(self._settings, f"looking for topic {topic}"):
                partitions = await self._admin.partitions(topic, patience=HEARD_SECONDS)
            if partitions is None:
                raise ConfigurationError(
                    f"{self._settings.url} has no topic '{topic}', and reliamq does not create it because it is "
                    "declared as foreign; correct the name, or let the other program make the topic first"
                )

    async def _create_for_workers(self, *, may_have_fewer_copies: bool) -> None:
        """Create the topics of dead letters, delays and checkpoints, so that workers need no right to create topics.

        may_have_fewer_copies: create them even if there are too few brokers for all their replicas.
        """
        async with bounded(self._settings, "creating what workers need", 2 * ANSWER_SECONDS):
            # If this fails, a worker creates them as soon as it needs them
            with suppress(NotPermitted, BrokerUnavailable, BrokerResponseError):
                await dead_letters_table(self._admin, self._settings).create(
                    may_have_fewer_copies=may_have_fewer_copies
                )
                await create_delays(self._admin, self._settings, may_have_fewer_copies=may_have_fewer_copies)
                await create_checkpoints(self._admin, self._settings, may_have_fewer_copies=may_have_fewer_copies)

    async def _judge_groups(self, brokers: Sequence[Broker], durability: Durability) -> Sequence[Finding]:
        """Return the findings on reliamq's own topic of declared groups.  durability: how safe it must be."""
        partitions = await self._admin.led_partitions(GROUPS_TOPIC)
        live = await self._admin.topic_settings(GROUPS_TOPIC)
        return judge_topic(self._settings, GROUPS_TOPIC, durability, partitions, brokers, live, TABLE).findings

    async def _declare(self, spec: TopicSpec, brokers: Sequence[Broker]) -> Sequence[Finding]:
        is_new = False
        if await self._admin.partitions(spec.name) is None:
            try:
                is_new = await self._create(spec)  # a broker that just started may not have known it
            except BrokerResponseError as error:  # too few brokers for its replicas, against a policy, …
                why = f"The cluster refuses to create it ({error}); publishing to it is rejected as unroutable."
                fix = "Use a cluster of three brokers, or require 'development'; or have an administrator create it."
                return [_not_created(spec.name, "missing", "declared", why, fix)]
        partitions = await self._admin.led_partitions(spec.name)
        live = await self._admin.topic_settings(spec.name)
        known = await self._groups.of(spec.name)
        if is_new:  # the offsets where groups began belong to a log that was deleted
            known = [replace(each, first=()) for each in known]
            await self._groups.add(known, own_topic=spec.name)
        declared = await self._declare_groups(spec, partitions, known)
        return [
            *judge_topic(self._settings, spec.name, spec.durability, partitions, brokers, live).findings,
            *_differences(spec, self._settings, partitions, live, retention_of(declared)),
        ]

    async def _join(self, spec: TopicSpec, brokers: Sequence[Broker]) -> Sequence[Finding]:
        """Declare the groups on a topic of another program, and return the findings on its replicas."""
        partitions = await self._admin.led_partitions(spec.name)
        live = await self._admin.topic_settings(spec.name)
        await self._declare_groups(spec, partitions, await self._groups.of(spec.name))
        return judge_topic(self._settings, spec.name, spec.durability, partitions, brokers, live, None).findings

    async def _create(self, spec: TopicSpec) -> bool:
        """Create a topic.  Return False if it exists already."""
        replicas = self._settings.replication_factor
        if not _is_replicated(spec):
            replicas = min(replicas, len(await self._admin.brokers()))
        largest = str(spec.max_message_bytes + OVERHEAD_BYTES)
        configs = {"cleanup.policy": LOG, **KEPT, **copies(self._settings, replicas), "max.message.bytes": largest}
        return await self._admin.create(NewTopic(spec.name, self._settings.partitions, replicas, topic_configs=configs))

    async def _declare_groups(
        self, spec: TopicSpec, partitions: Sequence[Partition], known: Sequence[DeclaredGroup]
    ) -> Sequence[DeclaredGroup]:
        """Declare the groups of a topic, and return all groups that it has now.  known: those that it had before."""
        groups, asked = {each.group: each for each in known}, {group.name: group for group in spec.groups}
        changed = {
            name: replace(each, retention=spec.retention)
            for name, each in groups.items()
            if name in asked and each.retention < spec.retention
        }
        if new := [group for name, group in asked.items() if name not in groups]:
            bounds = await self._bounds(spec.name, partitions)
            changed |= {group.name: _declared(spec, group, bounds) for group in new}
        # Stored before they have offsets: from now on, only messages that they have finished are removed (C9)
        await self._groups.add(list(changed.values()))
        groups |= changed
        for name in asked:
            # A publisher may lack the right: members then begin with the first message of the group
            with suppress(GroupAuthorizationFailedError, TopicAuthorizationFailedError):
                await self._place(groups[name], partitions)
        topic_id = await self._groups.topic_id(spec.name)
        self._declarations.topics[spec.name] = DeclaredTopic(spec, topic_id, len(partitions))
        self._declarations.add_groups(spec.name, groups)
        return list(groups.values())

    async def _bounds(self, topic: str, partitions: Sequence[Partition]) -> Mapping[int, tuple[int, int]]:
        async with open_consumer(self._settings) as consumer:
            return await log_bounds(consumer, topic, [part.number for part in partitions])

    async def _place(self, group: DeclaredGroup, partitions: Sequence[Partition]) -> None:
        """Commit the offset of the group's first message in each partition where the group has no offset."""
        numbers = [part.number for part in partitions]
        committed = await self._admin.committed(group.id, group.topic, numbers)
        missing = [number for number in numbers if number not in committed]
        if not missing:
            return
        offsets = {
            TopicPartition(group.topic, log.partition): await self._first_commit(group, log)
            for log in await self._admin.logs(group.topic, missing)
        }
        async with open_consumer(self._settings, group.id) as consumer:
            consumer.assign([TopicPartition(group.topic, number) for number in missing])
            try:
                await consumer.commit(offsets)
            except CommitFailedError:
                return  # the group has members, and they begin with its first message where it has no offset

    async def _first_commit(self, group: DeclaredGroup, log: Log) -> OffsetAndMetadata:
        offset = group.begins_at(log.partition, log.first, log.end)
        anchor = await anchor_before(self._admin, log, offset)
        metadata = "" if anchor is None else encode(Progress(offset, offset, offset, anchor=anchor))
        return OffsetAndMetadata(offset, metadata)


def _declared(spec: TopicSpec, group: GroupSpec, ends: Mapping[int, tuple[int, int]]) -> DeclaredGroup:
    side = 0 if group.start == "earliest" else 1
    first = tuple(ends[number][side] for number in sorted(ends))
    return DeclaredGroup(spec.name, group.name, first, spec.retention)


def _is_replicated(spec: TopicSpec) -> bool:
    """Return whether the topic's confirmations must survive the loss of a machine."""
    return spec.durability > Durability.DEVELOPMENT


def _differences(
    spec: TopicSpec,
    settings: KafkaSettings,
    partitions: Sequence[Partition],
    live: Mapping[str, str],
    retention: timedelta,
) -> Iterator[Finding]:
    """Yield findings on differences between a topic and its declaration.  None of these differences loses a message.

    live: the topic's effective settings.  retention: the longest that any declaration of the topic asked for.
    """
    limit, size = int(live["max.message.bytes"]) - OVERHEAD_BYTES, spec.max_message_bytes
    replicas, wanted = min(len(part.replicas) for part in partitions), settings.replication_factor
    has_fewer = _is_replicated(spec) and REPLICAS <= replicas < wanted
    for differs, severity, setting, found, asked, text in (
        (limit > size, Severity.NOTE, "max_message_bytes", limit, size, NOT_LOWERED),
        (limit < size, Severity.NOTE, "max_message_bytes", limit, size, TOO_LARGE),
        (has_fewer, Severity.RISKS, "replication_factor", replicas, wanted, FEWER_COPIES),
        (
            len(partitions) != settings.partitions,
            Severity.NOTE,
            "partitions",
            len(partitions),
            settings.partitions,
            SHARED,
        ),
        (retention > spec.retention, Severity.NOTE, "retention", retention, spec.retention, NOT_LOWERED),
    ):
        if differs:
            yield Finding(severity, f"topic {spec.name}", setting, str(found), str(asked), *text, "S1")


def _too_few_brokers(copies: int) -> Finding:
    """Return the finding that nothing was created, because the table of groups needs at least `copies` brokers."""
    why = "It says which groups there are, so it must be as safe as their topics."
    fix = f"Start {copies} brokers, or require 'development' where messages may be lost."
    return _not_created(GROUPS_TOPIC, "missing, because there are too few brokers", f"{copies} replicas", why, fix)


def _not_created(topic: str, found: str, required: str, why: str, fix: str) -> Finding:
    return Finding(Severity.LOSES, f"topic {topic}", "topic", found, required, why, fix, "S1")


@asynccontextmanager
async def open_storage(
    settings: KafkaSettings, *, declarations: Declarations | None = None
) -> AsyncIterator[KafkaStorage]:
    """Open the storage, and close it at the end of the `with` block.  Raises BrokerUnavailable."""
    async with open_admin(settings) as admin:
        yield KafkaStorage(admin, settings, declarations or Declarations())
