"""Reads every durability-related value from the live cluster, and checks it against the rules (S2).

The audit changes nothing. A value that cannot be read becomes a finding, never a pass.
"""

from __future__ import annotations

import re
import time
from collections.abc import Awaitable, Mapping, Sequence

from aiokafka import errors
from aiokafka.errors import KafkaError

from reliamq.parts.rules import Audit
from reliamq.spi import BrokerUnavailable, Durability, Finding, TopicSpec
from reliamq_kafka.audit import external, rules
from reliamq_kafka.audit.topics import check_group, check_topic, compare_partitions
from reliamq_kafka.catalog.commands import command_placeholders, grant_command
from reliamq_kafka.catalog.groups import GroupTable
from reliamq_kafka.catalog.internal_topics import DELETE_POLICY, GROUPS_TOPIC, POLICIES
from reliamq_kafka.catalog.permissions import missing_acls, not_permitted
from reliamq_kafka.settings import KafkaSettings
from reliamq_kafka.wire.admin import METADATA_DELAY_SECONDS, Admin, Broker, Partition, group_id
from reliamq_kafka.wire.concurrency import MAX_READS, both, map_concurrently
from reliamq_kafka.wire.progress import anchor_of

__all__ = ["audit"]

OFFSETS_TOPIC = "__consumer_offsets"
NOT_PERMITTED = (
    errors.TopicAuthorizationFailedError,
    errors.GroupAuthorizationFailedError,
    errors.ClusterAuthorizationFailedError,
)


async def audit(admin: Admin, settings: KafkaSettings, topics: Sequence[TopicSpec]) -> Sequence[Finding]:
    """Return all findings for the cluster, for these topics and their groups, and for this client's encryption.

    Raises:
        BrokerUnavailable: The cluster did not respond.
        NotPermitted: The user may not describe the topics or read the group table.
    """
    names = [GROUPS_TOPIC, *(spec.name for spec in topics)]
    (access, _), brokers = await both(admin.describe_access(names), admin.brokers())
    missing = missing_acls(GROUPS_TOPIC, access[GROUPS_TOPIC], "Read")
    for spec in topics:
        missing += missing_acls(spec.name, access[spec.name], "Describe", "DescribeConfigs")
    if missing:
        raise not_permitted(settings, missing)

    durability = max((spec.durability for spec in topics), default=Durability.REPLICATED)
    auditor = _Auditor(admin, settings, Audit(durability, **command_placeholders(settings)), brokers)
    await auditor.read_groups()
    return [*await auditor.audit_topics(topics), *await auditor.audit_cluster()]


class _Auditor:
    """Reads values from a cluster and checks them. `cluster` collects the findings that belong to no single topic."""

    def __init__(self, admin: Admin, settings: KafkaSettings, cluster: Audit, brokers: Sequence[Broker]) -> None:
        self._admin = admin
        self._settings = settings
        self._cluster = cluster
        self._brokers = brokers
        self._catalog = GroupTable(admin, settings)
        self._declared: set[str] = set()  # consumer group ids
        self._groups: set[str] = set()  # the declared groups, even if their offsets have expired, and all others
        self._max_batch_bytes = 0
        self._replica_brokers: set[int] = set()  # the brokers that hold replicas, whether or not they are running
        self._metadata_deadline = time.monotonic() + METADATA_DELAY_SECONDS

    async def _read[T](
        self,
        request: Awaitable[T],
        subject: str,
        setting: str,
        operation: str = "Describe",
        *,
        tolerate_unavailable: bool = False,
    ) -> T | None:
        """Await a request. If it fails, add a finding and return None.

        Args:
            request: Reads the value from the cluster.
            subject: The resource that the finding names.
            setting: The setting that the finding names.
            operation: The ACL operation that the request needs.
            tolerate_unavailable: Also report `BrokerUnavailable` as a finding, instead of raising it.
        """
        try:
            return await request
        except (KafkaError, BrokerUnavailable) as error:
            if isinstance(error, BrokerUnavailable) and not tolerate_unavailable:
                raise

            found = "could not be read"
            problem = f"its {setting} could not be read"
            fix = f"Investigate the error: {error}."
            if isinstance(error, NOT_PERMITTED):
                kind, _, name = subject.partition(" ")
                resource = "--cluster" if kind == "broker" else f"--{kind} '{name}'"
                found = "not permitted to be read"
                problem = f"this user has no permission to read its {setting}"
                fix = f"Grant the ACL: {grant_command(self._settings, operation, resource)}"
            self._cluster.unseen(subject, setting, found, fix, problem=problem)
            return None

    async def _partitions(self, topic: str, timeout: float = 0.0) -> Sequence[Partition] | None:
        """Return a topic's partitions: none if it is missing after `timeout` seconds, or None after an error."""

        async def describe() -> Sequence[Partition]:
            return await self._admin.partitions(topic, timeout=timeout) or ()

        found = await self._read(describe(), f"topic {topic}", "partitions")
        self._replica_brokers.update(number for partition in found or () for number in partition.replicas)
        return found

    async def _topic_configs(self, topic: str) -> Mapping[str, str | None]:
        request = self._admin.topic_settings(topic)
        return await self._read(request, f"topic {topic}", "settings", "DescribeConfigs") or {}

    # --- a topic and its groups ------------------------------------------------------------------------------------

    async def audit_topics(self, topics: Sequence[TopicSpec]) -> Sequence[Finding]:
        results = await map_concurrently(self._audit_topic, topics, MAX_READS)

        # Keep the order of the report stable. A subject ends with its topic: "topic orders" or "group billing@orders".
        order = {spec.name: index for index, spec in enumerate(topics)}
        self._cluster.findings.sort(key=lambda finding: order.get(re.split("[ @]", finding.subject)[-1], -1))
        return [finding for findings in results for finding in findings]

    async def _log_bounds(self, topic: str) -> Mapping[int, tuple[int, int]]:
        logs = await self._read(self._admin.logs(topic), f"topic {topic}", "offsets", tolerate_unavailable=True)
        return {log.partition: (log.first, log.end) for log in logs or ()}

    async def _audit_topic(self, spec: TopicSpec) -> Sequence[Finding]:
        partitions = await self._partitions(spec.name, self._metadata_deadline - time.monotonic())
        if not partitions:
            if partitions is not None:
                rule = rules.MISSING_TOPIC if spec.foreign is None else external.MISSING_TOPIC
                self._cluster.say(rule, f"topic {spec.name}", "missing")
            return ()

        values = await self._topic_configs(spec.name)
        self._max_batch_bytes = max(self._max_batch_bytes, int(values.get("max.message.bytes") or 0))
        policy = DELETE_POLICY if spec.foreign is None else None
        audit = check_topic(self._settings, spec.name, spec.durability, partitions, self._brokers, values, policy)
        if spec.foreign is None and await self._is_never_trimmed(spec.name, values):
            audit.say(rules.NOT_TRIMMED, f"topic {spec.name}", "another program")
        if spec.foreign is None:
            audit.findings += compare_partitions(self._settings, spec, len(partitions))
        await self._check_groups(audit, spec, partitions)
        return audit.findings if spec.foreign is None else external.with_limits(spec, audit.findings, values)

    async def _is_never_trimmed(self, topic: str, values: Mapping[str, str | None]) -> bool:
        """Return whether a topic has groups, but neither Kafka nor reliamq deletes its finished messages."""
        has_groups = any(group.endswith(f"@{topic}") for group in self._declared)
        return has_groups and values.get("retention.ms") == "-1" and not await self._catalog.is_managed(topic)

    async def read_groups(self) -> None:
        """Read the ids of all consumer groups. Call this before the other methods."""
        declared, listed = await both(self._declared_groups(), self._listed_groups())
        self._declared = declared
        self._groups = declared | listed

    async def _declared_groups(self) -> set[str]:
        rows = await self._read(self._catalog.all(), f"topic {GROUPS_TOPIC}", "rows", "Read", tolerate_unavailable=True)
        return {group.id for groups in (rows or {}).values() for group in groups}

    async def _listed_groups(self) -> set[str]:
        return await self._read(self._admin.groups(), "group *", "names") or set()

    async def _check_groups(self, audit: Audit, spec: TopicSpec, partitions: Sequence[Partition]) -> None:
        """Add findings for groups, including those of other reliamq applications, that may miss messages of a topic."""
        numbers = [partition.number for partition in partitions]
        requested = {group_id(spec.name, group.name) for group in spec.groups}
        groups = sorted(requested | {group for group in self._groups if group.endswith(f"@{spec.name}")})

        # Read the log bounds before and after the commits, so that a group that advances meanwhile stays within them.
        before = await self._log_bounds(spec.name)
        committed: dict[str, Mapping[int, tuple[int, str]] | None] = {}
        for group in groups:
            request = self._admin.commits(group, spec.name, numbers)
            committed[group] = await self._read(request, f"group {group}", "position")
        after = await self._log_bounds(spec.name)

        for group, offsets in committed.items():
            if offsets is None:
                continue

            positions: dict[int, tuple[int, int, int] | None] = dict.fromkeys(numbers)
            for number, (offset, _) in offsets.items():
                if number in before and number in after:
                    positions[number] = offset, before[number][0], after[number][1]
                else:
                    positions[number] = offset, offset, offset
            check_group(
                audit,
                group,
                positions,
                is_wanted=group in requested,
                is_undeclared=group in requested - self._declared,
                anchored=[number for number, commit in offsets.items() if anchor_of(*commit)],
            )

    # --- the cluster -----------------------------------------------------------------------------------------------

    async def audit_cluster(self) -> Sequence[Finding]:
        """Return the findings for reliamq's and Kafka's internal topics, the brokers, and this client's encryption."""
        policies = {**POLICIES, OFFSETS_TOPIC: ""}
        results, configs = await both(
            map_concurrently(lambda name: self._audit_internal_topic(name, policies[name]), policies),
            map_concurrently(self._broker_configs, self._brokers),
        )
        found = [finding for findings in results for finding in findings]

        self._check_brokers()
        values = {
            str(broker.number): read for broker, read in zip(self._brokers, configs, strict=True) if read is not None
        }
        await self._check_broker_configs(values)
        is_plain = self._settings.uses_sasl and not self._settings.tls
        self._cluster.check([rules.CLIENT], {"": {"tls": "off" if is_plain else "on"}}, of="this client")
        return [*found, *self._cluster.findings]

    async def _audit_internal_topic(self, name: str, policy: str) -> Sequence[Finding]:
        if not (partitions := await self._partitions(name)):
            return ()

        values = await self._topic_configs(name) if policy else {}  # the offsets topic uses broker configs
        durability = self._cluster.durability
        return check_topic(self._settings, name, durability, partitions, self._brokers, values, policy).findings

    async def _broker_configs(self, broker: Broker) -> Mapping[str, object] | None:
        request = self._admin.broker_settings(broker.number)
        subject = f"broker {broker.number}"
        return await self._read(request, subject, "settings", "DescribeConfigs", tolerate_unavailable=True)

    def _check_brokers(self) -> None:
        """Check the number of brokers, and that each has a `broker.rack`."""
        subject = f"cluster {self._settings.url}"
        # A broker that is down counts if it has replicas, so that an application can start with one of three down.
        broker_ids = self._replica_brokers | {broker.number for broker in self._brokers}
        self._cluster.check(rules.CLUSTER, {"": {"brokers": len(broker_ids)}}, of=subject)
        if len(self._brokers) > 1:
            racks = {str(broker.number): {"broker.rack": broker.rack or "not configured"} for broker in self._brokers}
            self._cluster.check(rules.CLUSTER, racks, kind="broker", of=subject)

    async def _check_broker_configs(self, values: Mapping[str, Mapping[str, object]]) -> None:
        if not values:
            return

        is_new = not await self._admin.partition_counts([OFFSETS_TOPIC])
        checked = rules.broker_rules(self._max_batch_bytes, is_new=is_new)
        grant = grant_command(self._settings, "DescribeConfigs", "--cluster")
        self._cluster.check(checked, values, kind="broker", untold=f"Ask a cluster administrator, or: {grant}")

        setting = "controller.quorum.voters"
        counts = [len(str(voters).split(",")) for configs in values.values() if (voters := configs.get(setting))]
        fix = f"Count the voters: kafka-metadata-quorum.sh {self._cluster.words['at']} describe --replication"
        fix += "; on a managed service, the provider runs the controllers."
        self._cluster.check(rules.CONTROLLERS, {"": {setting: min(counts, default=None)}}, of="controllers", untold=fix)
