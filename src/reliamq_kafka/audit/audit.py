"""The audit reads from the live cluster every value that keeps messages safe, and judges it by the rules (S2).

It changes nothing.  A value that it could not read becomes a finding, never a pass.
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Mapping, Sequence
from typing import TypeVar

from aiokafka import AIOKafkaConsumer, errors
from aiokafka.errors import KafkaError

from reliamq.parts.rules import Audit
from reliamq.spi import BrokerUnavailable, Durability, Finding, TopicSpec
from reliamq_kafka.audit import foreign, rules
from reliamq_kafka.audit.topics import judge_group, judge_topic
from reliamq_kafka.catalog.commands import allow, words_of
from reliamq_kafka.catalog.groups import Groups
from reliamq_kafka.catalog.own_topics import GROUPS_TOPIC, LOG, POLICIES
from reliamq_kafka.catalog.permissions import lacking, not_permitted
from reliamq_kafka.settings import KafkaSettings
from reliamq_kafka.wire.admin import HEARD_SECONDS, Admin, Broker, Partition, group_id
from reliamq_kafka.wire.consumers import log_bounds, open_consumer
from reliamq_kafka.wire.progress import anchor_of

__all__ = ["audit"]

T = TypeVar("T")
OFFSETS_TOPIC = "__consumer_offsets"
NOT_PERMITTED = (
    errors.TopicAuthorizationFailedError,
    errors.GroupAuthorizationFailedError,
    errors.ClusterAuthorizationFailedError,
)


async def audit(admin: Admin, settings: KafkaSettings, topics: Sequence[TopicSpec]) -> Sequence[Finding]:
    """Return all findings on the cluster, on these topics with their groups, and on this client's encryption.

    Raises BrokerUnavailable, and NotPermitted if the user may not even look at the topics and their groups.
    """
    seen, _ = await admin.seen([GROUPS_TOPIC, *(spec.name for spec in topics)])
    missing = lacking(GROUPS_TOPIC, seen[GROUPS_TOPIC], "Read")
    for spec in topics:
        missing += lacking(spec.name, seen[spec.name], "Describe", "DescribeConfigs")
    if missing:
        raise not_permitted(settings, missing)
    async with open_consumer(settings) as reader:
        durability = max((spec.durability for spec in topics), default=Durability.REPLICATED)
        questions = _Questions(admin, settings, reader, Audit(durability, **words_of(settings)), await admin.brokers())
        await questions.read_groups()
        found = [finding for spec in topics for finding in await questions.about_topic(spec)]
        return [*found, *await questions.about_cluster()]


class _Questions:
    """Reads values from a cluster, and judges them.  cluster: the audit for the findings that belong to no topic."""

    def __init__(
        self, admin: Admin, settings: KafkaSettings, reader: AIOKafkaConsumer, cluster: Audit, brokers: Sequence[Broker]
    ) -> None:
        self._admin, self._settings, self._reader = admin, settings, reader
        self._cluster, self._brokers = cluster, brokers
        self._catalog = Groups(admin, settings)
        self._declared: set[str] = set()  # groups, as Kafka names them
        self._groups: set[str] = set()  # the declared ones, also those that Kafka has forgotten, and all others
        self._largest_batch = 0
        self._holders: set[int] = set()  # the brokers that have replicas, whether they are there or not
        self._patient_until = time.monotonic() + HEARD_SECONDS

    async def _answer(
        self, question: Awaitable[T], subject: str, setting: str, operation: str = "Describe", *, alone: bool = False
    ) -> T | None:
        """Return what `question` reads from the cluster.  If it cannot be read, add a finding and return None.

        subject, setting: whose value is read, and which, for the finding.  operation: the right that reading needs.
        alone: if the broker does not answer, add a finding for that too, instead of raising BrokerUnavailable.
        """
        try:
            return await question
        except (KafkaError, BrokerUnavailable) as error:
            if isinstance(error, BrokerUnavailable) and not alone:
                raise
            found, fix = "could not be read", f"Find out why: {error}."
            if isinstance(error, NOT_PERMITTED):
                kind, _, name = subject.partition(" ")
                of = "--cluster" if kind == "broker" else f"--{kind} '{name}'"
                found, fix = "not permitted to be read", f"Permit it: {allow(self._settings, operation, of)}"
            self._cluster.unseen(subject, setting, found, fix)
            return None

    async def _partitions(self, topic: str, patience: float = 0.0) -> Sequence[Partition] | None:
        """Return a topic's partitions: an empty list if there is no such topic, None if they could not be read.

        patience: how many seconds to wait for the topic to appear.
        """

        async def ask() -> Sequence[Partition]:
            return await self._admin.partitions(topic, patience=patience) or ()

        found = await self._answer(ask(), f"topic {topic}", "partitions")
        self._holders.update(number for partition in found or () for number in partition.replicas)
        return found

    async def _values(self, topic: str) -> Mapping[str, str | None]:
        question = self._admin.topic_settings(topic)
        return await self._answer(question, f"topic {topic}", "settings", "DescribeConfigs") or {}

    # --- a topic and its groups ------------------------------------------------------------------------------------

    async def about_topic(self, spec: TopicSpec) -> Sequence[Finding]:
        partitions = await self._partitions(spec.name, self._patient_until - time.monotonic())
        if not partitions:
            if partitions is not None:
                rule = rules.MISSING_TOPIC if spec.foreign is None else foreign.MISSING_TOPIC
                self._cluster.say(rule, f"topic {spec.name}", "missing")
            return ()
        values = await self._values(spec.name)
        self._largest_batch = max(self._largest_batch, int(values.get("max.message.bytes") or 0))
        policy = LOG if spec.foreign is None else None
        audit = judge_topic(self._settings, spec.name, spec.durability, partitions, self._brokers, values, policy)
        if spec.foreign is None and await self._is_never_trimmed(spec.name, values):
            audit.say(rules.NOT_TRIMMED, f"topic {spec.name}", "another program")
        await self._judge_groups(audit, spec, partitions)
        return audit.findings if spec.foreign is None else foreign.with_limits(spec, audit.findings, values)

    async def _is_never_trimmed(self, topic: str, values: Mapping[str, str | None]) -> bool:
        """Return whether a topic has groups, and neither Kafka nor reliamq removes what they have finished."""
        has_groups = any(group.endswith(f"@{topic}") for group in self._declared)
        return has_groups and values.get("retention.ms") == "-1" and not await self._catalog.own(topic)

    async def read_groups(self) -> None:
        """Read the names of all groups, which the other methods need."""
        rows = await self._answer(self._catalog.all(), f"topic {GROUPS_TOPIC}", "rows", "Read", alone=True)
        self._declared = {group.id for groups in (rows or {}).values() for group in groups}
        self._groups = self._declared | (await self._answer(self._admin.groups(), "group *", "names") or set())

    async def _judge_groups(self, audit: Audit, spec: TopicSpec, partitions: Sequence[Partition]) -> None:
        """Add findings on groups, also of other reliamq applications, that may never get some messages of a topic."""
        subject, numbers = f"topic {spec.name}", [partition.number for partition in partitions]
        asked = {group_id(spec.name, group.name) for group in spec.groups}
        groups = sorted(asked | {group for group in self._groups if group.endswith(f"@{spec.name}")})
        led = [partition.number for partition in partitions if partition.leader >= 0]
        # In this order: a group that goes on meanwhile must be seen within its log
        before = await self._answer(log_bounds(self._reader, spec.name, led), subject, "offsets") or {}
        committed: dict[str, Mapping[int, tuple[int, str]] | None] = {}
        for group in groups:
            question = self._admin.commits(group, spec.name, numbers)
            committed[group] = await self._answer(question, f"group {group}", "position")
        after = await self._answer(log_bounds(self._reader, spec.name, led), subject, "offsets") or {}
        for group, offsets in committed.items():
            if offsets is not None:
                positions: dict[int, tuple[int, int, int] | None] = dict.fromkeys(numbers)
                for number, (offset, _) in offsets.items():
                    known = number in before and number in after
                    positions[number] = offset, *((before[number][0], after[number][1]) if known else (offset, offset))
                judge_group(
                    audit,
                    group,
                    positions,
                    is_wanted=group in asked,
                    is_undeclared=group in asked - self._declared,
                    anchored=[number for number, commit in offsets.items() if anchor_of(*commit)],
                )

    # --- the cluster -----------------------------------------------------------------------------------------------

    async def about_cluster(self) -> Sequence[Finding]:
        """Return the findings on reliamq's and Kafka's own topics, on the brokers, and on this client's encryption."""
        found: list[Finding] = []
        for name, policy in {**POLICIES, OFFSETS_TOPIC: ""}.items():
            if partitions := await self._partitions(name):
                values = await self._values(name) if policy else {}  # those of Kafka's own are the brokers'
                durability = self._cluster.durability
                audit = judge_topic(self._settings, name, durability, partitions, self._brokers, values, policy)
                found += audit.findings
        self._judge_members()
        await self._judge_settings()
        is_plain = self._settings.username is not None and not self._settings.tls
        self._cluster.check([rules.CLIENT], {"": {"tls": "off" if is_plain else "on"}}, of="this client")
        return [*found, *self._cluster.findings]

    def _judge_members(self) -> None:
        """Judge how many brokers the cluster has, and whether each names its rack."""
        subject = f"cluster {self._settings.url}"
        # A broker that is down counts if it has replicas, so that an application can start when one of three is lost
        members = self._holders | {broker.number for broker in self._brokers}
        self._cluster.check(rules.CLUSTER, {"": {"brokers": len(members)}}, of=subject)
        if len(self._brokers) > 1:
            racks = {str(one.number): {"broker.rack": one.rack or "not configured"} for one in self._brokers}
            self._cluster.check(rules.CLUSTER, racks, kind="broker", of=subject)

    async def _judge_settings(self) -> None:
        values: dict[str, Mapping[str, object]] = {}
        for broker in self._brokers:
            question = self._admin.broker_settings(broker.number)
            told = await self._answer(question, f"broker {broker.number}", "settings", "DescribeConfigs", alone=True)
            if told is not None:
                values[str(broker.number)] = told
        if values:
            is_new = not await self._admin.partition_counts([OFFSETS_TOPIC])
            checked = rules.broker_rules(self._largest_batch, is_new=is_new)
            untold = f"Ask whoever runs the cluster, or: {allow(self._settings, 'DescribeConfigs', '--cluster')}"
            self._cluster.check(checked, values, kind="broker", untold=untold)
            setting = "controller.quorum.voters"
            counts = [len(str(voters).split(",")) for each in values.values() if (voters := each.get(setting))]
            look = f"Count them: kafka-metadata-quorum.sh {self._cluster.words['at']} describe --replication"
            self._cluster.check(
                rules.CONTROLLERS, {"": {setting: min(counts, default=None)}}, of="controllers", untold=look
            )
