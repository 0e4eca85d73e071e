"""Declares topics and groups on Kafka.

An existing topic with other settings is left unchanged, and the differences are reported as findings (S1). An external
topic is never created; only its groups are declared (C13).
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from datetime import timedelta
from functools import partial

from aiokafka.errors import (
    BrokerResponseError,
    GroupAuthorizationFailedError,
    TopicAuthorizationFailedError,
)

from reliamq.runtime.text import describe_duration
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
from reliamq_kafka.audit.topics import check_topic, compare_partitions
from reliamq_kafka.catalog.dead_letters import dead_letters_table
from reliamq_kafka.catalog.declarations import Declarations, DeclaredTopic, read_table_version
from reliamq_kafka.catalog.groups import DeclaredGroup, GroupTable, retention_of
from reliamq_kafka.catalog.internal_topics import (
    CHECKPOINTS_TOPIC,
    COMPACT_POLICY,
    CONFIG_REFUSALS,
    DEAD_LETTERS_TOPIC,
    DELAYS_TOPIC,
    DELETE_POLICY,
    GROUPS_TOPIC,
    METADATA_TOPIC,
    UNLIMITED_RETENTION,
    check_topic_name,
    create_checkpoint_topic,
    create_delay_topic,
    create_metadata_topic,
    create_topic,
    replication_configs,
)
from reliamq_kafka.catalog.permissions import missing_acls_to_use, not_permitted
from reliamq_kafka.catalog.topics import OVERHEAD_BYTES, check_partition_count
from reliamq_kafka.settings import KafkaSettings
from reliamq_kafka.storage.offsets import commit_initial_offsets
from reliamq_kafka.wire.acls import ALL_OPERATIONS, TopicAccess
from reliamq_kafka.wire.admin import METADATA_DELAY_SECONDS, Admin, Broker, Partition
from reliamq_kafka.wire.concurrency import MAX_CONCURRENCY, MAX_READS, both, map_concurrently
from reliamq_kafka.wire.consumers import TIMEOUT_SECONDS, bounded
from reliamq_kafka.wire.shared_admin import shared_admin

__all__ = ["KafkaStorage", "open_storage"]

WORKER_TOPICS = (DEAD_LETTERS_TOPIC, DELAYS_TOPIC, CHECKPOINTS_TOPIC)
IF_MISSING = {
    DEAD_LETTERS_TOPIC: "failed messages cannot be dead-lettered",
    DELAYS_TOPIC: "long retries stay in their partition",
    CHECKPOINTS_TOPIC: "a restored cluster or database is not reported",
    METADATA_TOPIC: "services cannot register, migrate or add partitions",
}

# The explanation and the fix for each way in which an existing topic can differ from its declaration.
NEVER_LOWERED = (
    "An earlier declaration set a higher value, and declaring never lowers it.",
    "Declare the value that all users of the topic need.",
)
TOO_LARGE = "Larger messages are rejected; no confirmed message is lost.", "Raise the topic's max.message.bytes."
FEWER_REPLICAS = "The topic tolerates fewer broker failures.", "Add replicas with kafka-reassign-partitions.sh."


class KafkaStorage:
    """Declares and audits topics on one cluster; see `reliamq.spi.Storage`."""

    def __init__(self, admin: Admin, settings: KafkaSettings, declarations: Declarations) -> None:
        self._admin = admin
        self._settings = settings
        self._declarations = declarations
        self._groups = GroupTable(admin, settings)

    async def declare(self, topics: Sequence[TopicSpec]) -> Sequence[Finding]:
        """Create the missing topics and groups; see `reliamq.spi.Storage.declare`.

        Raises:
            ConfigurationError: A topic name is invalid, or an external topic is missing.
            NotPermitted: The user lacks a required ACL.
        """
        if not topics:
            return ()

        access = await self._check(topics)
        await self._check_external([spec.name for spec in topics if spec.foreign is not None])

        replicated = any(_is_replicated(spec) for spec in topics)
        if not access[GROUPS_TOPIC].exists and (
            obstacle := await self._create_group_table(allow_fewer_replicas=not replicated)
        ):
            return [obstacle]

        findings = list[Finding]()
        for name in (*WORKER_TOPICS, METADATA_TOPIC) if any(spec.groups for spec in topics) else (METADATA_TOPIC,):
            if not access[name].exists:
                findings += await self._create_in_advance(name, allow_fewer_replicas=not replicated)

        existing = [spec.name for spec in topics if access[spec.name].exists]
        async with bounded(self._settings, f"reading {GROUPS_TOPIC}", 3 * TIMEOUT_SECONDS):
            (brokers, table_findings), stored = await both(
                self._inspect_cluster(topics), self._groups.of_each(existing)
            )
        findings += table_findings

        if all(_is_stored(spec, stored.get(spec.name)) for spec in topics):  # nothing is written to the group table
            declared, _ = await both(self._declare_all(topics, brokers, stored, MAX_READS), self._note_table_version())
        else:
            declared = await self._declare_all(topics, brokers, stored, MAX_CONCURRENCY)
            await self._note_table_version()
        return [*findings, *declared]

    async def _note_table_version(self) -> None:
        if self._declarations.table is None:
            async with bounded(self._settings, f"inspecting {GROUPS_TOPIC}"):
                self._declarations.table = await read_table_version(self._admin)

    async def audit(self, topics: Sequence[TopicSpec]) -> Sequence[Finding]:
        """Read the live settings and return what is unsafe; see `reliamq.spi.Storage.audit`."""
        return await audit(self._admin, self._settings, topics)

    async def adopt(self, topic: str) -> None:
        """Allow reliamq to delete finished messages from a topic that it did not create.

        Raises:
            ConfigurationError: The topic does not exist.
            NotPermitted: The user lacks a required ACL.
            BrokerUnavailable: The cluster did not respond.
        """
        await self._check([TopicSpec(topic)])
        if await self._admin.partitions(topic, timeout=METADATA_DELAY_SECONDS) is None:
            raise ConfigurationError(f"{self._settings.url} has no topic '{topic}'")
        async with bounded(self._settings, f"adopting topic {topic}", 3 * TIMEOUT_SECONDS):
            await self._groups.create()
            await self._groups.add((), managed_topic=topic)

    async def _check(self, topics: Sequence[TopicSpec]) -> Mapping[str, TopicAccess]:
        """Check names and ACLs, and return this user's access to these topics and to reliamq's internal ones.

        Raises:
            ConfigurationError: A topic name is invalid.
            NotPermitted: The user lacks a required ACL.
        """
        for spec in topics:
            check_topic_name(spec.name)
            check_partition_count(spec.name, spec.partitions or 1)

        access, cluster = await self._admin.describe_access(
            [GROUPS_TOPIC, METADATA_TOPIC, *WORKER_TOPICS, *(spec.name for spec in topics)]
        )
        audit_operations = ["DescribeConfigs"] if any(_is_replicated(spec) for spec in topics) else []
        missing = missing_acls_to_use(GROUPS_TOPIC, access[GROUPS_TOPIC], cluster, "Read", *audit_operations)
        for spec in topics:
            cluster_operations = (
                cluster if spec.foreign is None else ALL_OPERATIONS
            )  # an external topic needs no Create
            missing += missing_acls_to_use(spec.name, access[spec.name], cluster_operations, "DescribeConfigs")
        if missing:
            raise not_permitted(self._settings, missing)
        return access

    async def _check_external(self, topics: Sequence[str]) -> None:
        """Raise `ConfigurationError` if one of these external topics is missing."""
        for topic in topics:
            async with bounded(self._settings, f"looking for topic {topic}"):
                partitions = await self._admin.partitions(topic, timeout=METADATA_DELAY_SECONDS)
            if partitions is None:
                raise ConfigurationError(
                    f"{self._settings.url} has no topic '{topic}', and reliamq does not create it because it is "
                    "declared as external; correct the name, or have its owner create the topic first"
                )

    async def _create_group_table(self, *, allow_fewer_replicas: bool) -> Finding | None:
        """Create the group table if it is missing. Return a finding if the cluster does not allow that."""
        try:
            exists = await self._groups.create(allow_fewer_replicas=allow_fewer_replicas)
        except BrokerUnavailable as error:
            if not isinstance(error.__cause__, CONFIG_REFUSALS):
                raise
            return _refused_by_policy(GROUPS_TOPIC, error.__cause__)
        return None if exists else _too_few_brokers(self._settings.replication_factor)

    async def _create_in_advance(self, name: str, *, allow_fewer_replicas: bool) -> Sequence[Finding]:
        """Create an internal topic, so that its users need no Create ACL. Return a finding if a policy forbids it."""
        creators: Mapping[str, Callable[..., Awaitable[object]]] = {
            DEAD_LETTERS_TOPIC: dead_letters_table(self._admin, self._settings).create,
            DELAYS_TOPIC: partial(create_delay_topic, self._admin, self._settings),
            CHECKPOINTS_TOPIC: partial(create_checkpoint_topic, self._admin, self._settings),
            METADATA_TOPIC: partial(create_metadata_topic, self._admin, self._settings),
        }
        async with bounded(self._settings, f"creating {name}", 2 * TIMEOUT_SECONDS):
            try:
                await creators[name](allow_fewer_replicas=allow_fewer_replicas)
            except (NotPermitted, BrokerUnavailable, BrokerResponseError) as error:  # its first user tries again
                if isinstance(cause := error.__cause__ or error, CONFIG_REFUSALS):
                    return [replace(_refused_by_policy(name, cause, IF_MISSING[name]), severity=Severity.RISKS)]
        return ()

    async def _inspect_cluster(self, topics: Sequence[TopicSpec]) -> tuple[Sequence[Broker], Sequence[Finding]]:
        """Return the brokers, and the findings for the group table, which must be as durable as these topics."""
        brokers = await self._admin.brokers()
        if not any(map(_is_replicated, topics)):
            return brokers, ()

        durability = max(spec.durability for spec in topics)
        partitions, configs = await self._inspect(GROUPS_TOPIC)
        audit = check_topic(self._settings, GROUPS_TOPIC, durability, partitions, brokers, configs, COMPACT_POLICY)
        return brokers, audit.findings

    async def _inspect(self, topic: str) -> tuple[Sequence[Partition], Mapping[str, str]]:
        return await both(self._admin.wait_for_leaders(topic), self._admin.topic_settings(topic))

    async def _declare_all(
        self,
        topics: Sequence[TopicSpec],
        brokers: Sequence[Broker],
        stored: Mapping[str, Sequence[DeclaredGroup]],
        limit: int,
    ) -> Sequence[Finding]:
        """Declare topics concurrently. After an error, finish those that have begun, so that none is left half done."""
        errors = list[Exception]()

        async def declare(spec: TopicSpec) -> Sequence[Finding]:
            declare_topic = self._declare if spec.foreign is None else self._declare_external
            try:
                async with bounded(self._settings, f"declaring topic {spec.name}", 3 * TIMEOUT_SECONDS):
                    return () if errors else await declare_topic(spec, brokers, stored.get(spec.name))
            except Exception as error:
                errors.append(error)
                return ()

        results = await map_concurrently(declare, topics, limit)
        if errors:
            raise errors[0]
        return [finding for findings in results for finding in findings]

    async def _known_groups(self, spec: TopicSpec, stored: Sequence[DeclaredGroup] | None) -> Sequence[DeclaredGroup]:
        """Return a topic's groups. If a row must be written, read them again: another process may have been faster."""
        if stored is not None and _is_stored(spec, stored):
            return stored
        return await self._groups.of(spec.name)

    async def _declare(
        self, spec: TopicSpec, brokers: Sequence[Broker], stored: Sequence[DeclaredGroup] | None
    ) -> Sequence[Finding]:
        """Declare a topic. `stored` has its groups, or is None if the topic was missing."""
        is_new = False
        if stored is None and await self._admin.partitions(spec.name) is None:
            try:
                is_new = await self._create(spec)  # a broker that just started may not have known it
            except CONFIG_REFUSALS as error:
                return [_refused_by_policy(spec.name, error)]
            except BrokerResponseError as error:  # for example, too few brokers
                why = f"The cluster refuses to create the topic ({error}), so its messages are rejected as unroutable."
                fix = "Use a cluster of three brokers, require only 'development', or have an administrator create it."
                return [_not_created(spec.name, "missing", "declared", why, fix)]

        partitions, configs = await self._inspect(spec.name)
        known = await self._known_groups(spec, stored)
        if is_new:  # the groups' starting offsets belong to a log that was deleted
            known = [replace(existing, first=()) for existing in known]
            await self._groups.add(known, managed_topic=spec.name)
        declared = await self._declare_groups(spec, partitions, known)
        return [
            *check_topic(self._settings, spec.name, spec.durability, partitions, brokers, configs).findings,
            *_differences(spec, self._settings, partitions, configs, retention_of(declared)),
        ]

    async def _declare_external(
        self, spec: TopicSpec, brokers: Sequence[Broker], stored: Sequence[DeclaredGroup] | None
    ) -> Sequence[Finding]:
        """Declare the groups on an external topic, and return the findings for its replicas."""
        partitions, configs = await self._inspect(spec.name)
        await self._declare_groups(spec, partitions, await self._known_groups(spec, stored))
        return check_topic(self._settings, spec.name, spec.durability, partitions, brokers, configs, None).findings

    async def _create(self, spec: TopicSpec) -> bool:
        """Create a topic. Return False if it exists already."""
        replicas = self._settings.replication_factor
        if not _is_replicated(spec):
            replicas = min(replicas, len(await self._admin.brokers()))
        max_batch_bytes = str(spec.max_message_bytes + OVERHEAD_BYTES)
        configs = {
            "cleanup.policy": DELETE_POLICY,
            **UNLIMITED_RETENTION,
            **replication_configs(self._settings, replicas),
            "max.message.bytes": max_batch_bytes,
        }
        count = spec.partitions or self._settings.partitions
        return await create_topic(self._admin, spec.name, count, replicas, [configs])

    async def _declare_groups(
        self, spec: TopicSpec, partitions: Sequence[Partition], known: Sequence[DeclaredGroup]
    ) -> Sequence[DeclaredGroup]:
        """Declare a topic's groups in addition to the `known` ones, and return all groups that it now has."""
        groups = {existing.group: existing for existing in known}
        requested = {group.name: group for group in spec.groups}
        changed = {
            name: replace(existing, retention=spec.retention)
            for name, existing in groups.items()
            if name in requested and existing.retention < spec.retention
        }
        if new := [group for name, group in requested.items() if name not in groups]:
            bounds = await self._bounds(spec.name, partitions)
            changed |= {group.name: _declared(spec, group, bounds) for group in new}

        # Store the groups before their offsets. From now on, trimming keeps the messages that they need (C9).
        await self._groups.add(list(changed.values()))
        groups |= changed
        committing = self._commit_initial_offsets([groups[name] for name in requested], partitions)
        topic_id, _ = await both(self._groups.topic_id(spec.name), committing)
        self._declarations.add_topic(DeclaredTopic(spec, topic_id, len(partitions)))
        self._declarations.add_groups(spec.name, groups)
        return list(groups.values())

    async def _commit_initial_offsets(self, groups: Sequence[DeclaredGroup], partitions: Sequence[Partition]) -> None:
        numbers = [part.number for part in partitions]
        for group in groups:
            # A publisher may lack the ACL. Consumers then start at the group's declared starting offset.
            with suppress(GroupAuthorizationFailedError, TopicAuthorizationFailedError):
                await commit_initial_offsets(self._admin, self._settings, group, numbers)

    async def _bounds(self, topic: str, partitions: Sequence[Partition]) -> Mapping[int, tuple[int, int]]:
        while len(logs := await self._admin.logs(topic)) < len(partitions):  # a broker may not know a new topic yet
            await self._admin.wait_for_leaders(topic)
        return {log.partition: (log.first, log.end) for log in logs}


def _declared(spec: TopicSpec, group: GroupSpec, bounds: Mapping[int, tuple[int, int]]) -> DeclaredGroup:
    side = 0 if group.start == "earliest" else 1
    first = tuple(bounds[number][side] for number in sorted(bounds))
    return DeclaredGroup(spec.name, group.name, first, spec.retention)


def _is_stored(spec: TopicSpec, stored: Sequence[DeclaredGroup] | None) -> bool:
    """Return whether the topic exists, and the group table has all that its declaration would write."""
    complete = {row.group for row in stored or () if row.retention >= spec.retention}
    return stored is not None and all(group.name in complete for group in spec.groups)


def _is_replicated(spec: TopicSpec) -> bool:
    """Return whether the topic's confirmations must survive the loss of a machine."""
    return spec.durability > Durability.DEVELOPMENT


def _differences(
    spec: TopicSpec,
    settings: KafkaSettings,
    partitions: Sequence[Partition],
    configs: Mapping[str, str],
    retention: timedelta,
) -> Iterator[Finding]:
    """Yield a finding for each difference between a topic and its declaration. None of them loses messages.

    Args:
        spec: The declaration.
        settings: The cluster's settings.
        partitions: The topic's partitions.
        configs: The topic's effective configs.
        retention: The longest retention that any declaration of the topic has requested.
    """

    def difference(severity: Severity, setting: str, found: object, required: object, text: tuple[str, str]) -> Finding:
        return Finding(severity, f"topic {spec.name}", setting, str(found), str(required), *text, "S1")

    limit = int(configs["max.message.bytes"]) - OVERHEAD_BYTES
    if limit > spec.max_message_bytes:
        yield difference(Severity.NOTE, "max_message_bytes", limit, spec.max_message_bytes, NEVER_LOWERED)
    if limit < spec.max_message_bytes:
        yield difference(Severity.NOTE, "max_message_bytes", limit, spec.max_message_bytes, TOO_LARGE)

    replicas = min(len(part.replicas) for part in partitions)
    if _is_replicated(spec) and REPLICAS <= replicas < settings.replication_factor:
        yield difference(Severity.RISKS, "replication_factor", replicas, settings.replication_factor, FEWER_REPLICAS)

    yield from compare_partitions(settings, spec, len(partitions))
    if retention > spec.retention:
        found = describe_duration(retention)
        yield difference(Severity.NOTE, "retention", found, describe_duration(spec.retention), NEVER_LOWERED)


def _too_few_brokers(replicas: int) -> Finding:
    """Return the finding that nothing was created, because the group table needs at least `replicas` brokers."""
    why = "This topic lists the declared groups, so it must be as durable as their topics."
    fix = f"Start {replicas} brokers, or require only 'development' if messages may be lost."
    return _not_created(GROUPS_TOPIC, "missing, because there are too few brokers", f"{replicas} replicas", why, fix)


def _refused_by_policy(
    topic: str, error: BaseException, effect: str = "messages are rejected as unroutable"
) -> Finding:
    why = f"The cluster refuses to create the topic ({error}), so {effect}."
    fix = "Change the setting that it names, have an administrator allow this topic config, or use another cluster."
    return _not_created(topic, "missing", "declared", why, fix)


def _not_created(topic: str, found: str, required: str, why: str, fix: str) -> Finding:
    return Finding(Severity.LOSES, f"topic {topic}", "topic", found, required, why, fix, "S1", problem=f"it is {found}")


@asynccontextmanager
async def open_storage(
    settings: KafkaSettings, *, declarations: Declarations | None = None
) -> AsyncIterator[KafkaStorage]:
    """Open the storage for the duration of the block. Raises `BrokerUnavailable`."""
    async with shared_admin(settings) as admin:
        yield KafkaStorage(admin, settings, declarations or Declarations())
