"""The audit passes a safe topic, and reports each unsafe value with a fix (S2, S3).

States that would require stopping or reconfiguring a broker are simulated by changing the cluster's responses.
"""

from __future__ import annotations

import uuid
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import replace
from datetime import timedelta
from typing import Any, cast

import anyio
import pytest
from aiokafka import AIOKafkaProducer, TopicPartition, errors
from aiokafka.admin import NewTopic
from aiokafka.protocol.metadata import MetadataRequest

from reliamq.spi import BrokerUnavailable, Durability, Finding, GroupSpec, Severity, TopicSpec
from reliamq_kafka.audit.audit import audit
from reliamq_kafka.catalog.groups import DeclaredGroup, GroupTable
from reliamq_kafka.catalog.internal_topics import DELAYS_TOPIC, GROUPS_TOPIC, create_delay_topic
from reliamq_kafka.settings import KafkaSettings
from reliamq_kafka.wire.admin import Admin, Broker, Partition, group_id, open_admin
from reliamq_kafka.wire.consumers import open_consumer
from tests.support.installing import kafka_jars, program

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("kafka")]

SAFE_CONFIGS = {
    "min.insync.replicas": "2",
    "retention.ms": "-1",
    "message.timestamp.type": "LogAppendTime",
    "max.message.bytes": "1100000",
}
LOSES = Severity.LOSES
RISKS = Severity.RISKS
UNSEEN = Severity.UNSEEN
DEVELOPMENT = Durability.DEVELOPMENT
UNSAFE_CONFIGS = [
    ({"min.insync.replicas": "1"}, LOSES),
    ({"unclean.leader.election.enable": "true"}, LOSES),
    ({"cleanup.policy": "compact"}, LOSES),
    ({"cleanup.policy": "compact,delete"}, LOSES),
    ({"retention.ms": "604800000"}, RISKS),
    ({"retention.bytes": "1000000"}, RISKS),
]


@pytest.fixture
async def admin(settings: KafkaSettings) -> AsyncIterator[Admin]:
    async with open_admin(settings) as admin:
        await GroupTable(admin, settings).create()
        yield admin if settings.replication_factor == 3 else as_three_brokers(admin)


def as_three_brokers(admin: Admin) -> Admin:
    """Make a single node look replicated, so that the audit reports only the problems that a test creates."""
    replicated = {
        "min.insync.replicas": "2",
        "offsets.topic.replication.factor": "3",
        "controller.quorum.voters": "1@a:1,2@b:1,3@c:1",
    }

    def with_three_replicas(partitions: Sequence[Partition] | None, topic: str) -> Sequence[Partition] | None:
        return partitions and [replace(part, replicas=(1, 2, 3), in_sync=(1, 2, 3)) for part in partitions]

    async def broker_settings(number: int) -> dict[str, str | None]:
        return await admin.broker_settings(1) | replicated

    patched = PatchedAdmin(
        admin,
        brokers=lambda real: THREE_RACKS,
        partitions=with_three_replicas,
        topic_settings=lambda real, topic: real if topic.startswith("audit-") else real | {"min.insync.replicas": "2"},
    )
    patched.broker_settings = broker_settings
    return cast(Admin, patched)


class PatchedAdmin:
    """Wraps an admin client. Each function in `changed` maps a method's result and arguments to a new result."""

    def __init__(self, admin: Admin, **changed: Callable[..., Any]) -> None:
        self._admin = admin
        self._changed = changed

    def __getattr__(self, name: str) -> Any:
        method = getattr(self._admin, name)
        if name not in self._changed:
            return method

        async def respond(*arguments: Any, **options: Any) -> Any:
            return self._changed[name](await method(*arguments, **options), *arguments)

        return respond

    async def audit(self, settings: KafkaSettings, *topics: TopicSpec) -> Sequence[Finding]:
        return await audit(cast(Admin, self), settings, topics)


async def topic_with(admin: Admin, *, replicas: int | None = None, **configs: str) -> str:
    topic = f"audit-{uuid.uuid4()}"
    await admin.create(
        NewTopic(topic, 3, replicas or admin._settings.replication_factor, topic_configs={**SAFE_CONFIGS, **configs})
    )
    await admin.wait_for_leaders(topic)
    return topic


async def commit(settings: KafkaSettings, topic: str, group: str, offset: int, partitions: Sequence[int]) -> None:
    async with open_consumer(settings, group_id(topic, group)) as consumer:
        parts = [TopicPartition(topic, number) for number in partitions]
        consumer.assign(parts)
        await consumer.commit(dict.fromkeys(parts, offset))


async def write(settings: KafkaSettings, topic: str, count: int) -> None:
    """Write records to partition 0."""
    async with AIOKafkaProducer(bootstrap_servers=list(settings.servers), acks="all") as producer:
        for _ in range(count):
            await producer.send_and_wait(topic, b"x", partition=0)


async def findings_on(admin: Admin, settings: KafkaSettings, *topics: TopicSpec) -> list[Finding]:
    """Return the findings for these topics and their groups."""
    found = await audit(admin, settings, topics)
    return [finding for finding in found if any(topic.name in finding.subject for topic in topics)]


def summarize(findings: Sequence[Finding]) -> list[tuple[Severity, str, str]]:
    return [(finding.severity, finding.setting, finding.found) for finding in findings]


# --- topics -----------------------------------------------------------------------------------------------------------


@pytest.mark.full
async def test_a_safe_topic_on_a_safe_cluster_has_no_findings(admin: Admin, settings: KafkaSettings) -> None:
    topic = await topic_with(admin)
    await commit(settings, topic, "g", 0, range(3))
    assert await audit(admin, settings, [TopicSpec(topic, (GroupSpec("g"),))]) == []
    assert await audit(admin, settings, []) == []


async def test_an_unsafe_topic_config_is_reported_with_a_command_that_fixes_it(
    admin: Admin, settings: KafkaSettings
) -> None:
    topics = [TopicSpec(await topic_with(admin, **change)) for change, _ in UNSAFE_CONFIGS]

    found = await findings_on(admin, settings, *topics)

    expected = [(severity, *next(iter(change.items()))) for change, severity in UNSAFE_CONFIGS]
    assert summarize(found) == expected
    fixed = []
    for topic, finding in zip(topics, found, strict=True):
        assert finding.fix.startswith("kafka-configs.sh --bootstrap-server 127.0.0.1:")
        command, _, change = finding.fix.partition(" --alter --add-config ")
        assert command.endswith(f"--entity-name {topic.name}")
        fixed.append(TopicSpec(await topic_with(admin, **dict([change.split("=")]))))
    assert await findings_on(admin, settings, *fixed) == []


async def test_an_unsafe_config_of_an_internal_topic_is_reported(admin: Admin, settings: KafkaSettings) -> None:
    await create_delay_topic(admin, settings)
    unsafe = {
        GROUPS_TOPIC: {"min.insync.replicas": "1", "cleanup.policy": "compact,delete"},
        DELAYS_TOPIC: {"unclean.leader.election.enable": "true", "cleanup.policy": "compact", "retention.ms": "1000"},
    }
    patched = PatchedAdmin(admin, topic_settings=lambda values, name: {**values, **unsafe.get(name, {})})
    found = {(finding.subject, finding.setting): finding for finding in await patched.audit(settings)}
    assert found.keys() == {(f"topic {topic}", setting) for topic, changes in unsafe.items() for setting in changes}
    assert [finding.setting for finding in found.values() if finding.severity is not LOSES] == ["retention.ms"]


@pytest.mark.full
async def test_too_few_replicas_are_reported_despite_min_insync_replicas_and_accepted_for_development(
    admin: Admin, settings: KafkaSettings
) -> None:
    """min.insync.replicas is 2 on both topics, but Kafka ignores it on the topic with one replica."""
    single = await topic_with(admin, replicas=1)
    double = await topic_with(admin, replicas=2)
    found = await findings_on(admin, settings, TopicSpec(single), TopicSpec(double))
    assert summarize(found) == [
        (LOSES, "replicas", "1 (partitions 0, 1, 2)"),
        (RISKS, "replicas", "2 (partitions 0, 1, 2)"),
    ]
    assert f'"topic": "{single}", "partition": 0, "replicas": [1, 2, 3]' in found[0].fix

    (milder,) = await findings_on(admin, settings, TopicSpec(single, durability=DEVELOPMENT))
    assert milder.severity is RISKS


async def test_a_missing_topic_is_reported_and_not_auto_created(
    admin: Admin, settings: KafkaSettings, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("reliamq_kafka.audit.audit.METADATA_DELAY_SECONDS", 0.5)
    topic = f"audit-{uuid.uuid4()}"
    requests = list[MetadataRequest]()
    send = Admin._send

    async def record_request(self: Admin, request: Any, node_id: int | None = None) -> Any:
        if isinstance(request, MetadataRequest):
            requests.append(request)
        return await send(self, request, node_id)

    monkeypatch.setattr(Admin, "_send", record_request)
    found = await findings_on(admin, settings, TopicSpec(topic, (GroupSpec("g"),)), TopicSpec("größe"))
    assert summarize(found) == [(RISKS, "topic", "missing"), (UNSEEN, "partitions", "could not be read")]
    assert "declare" in found[0].fix
    assert "InvalidTopic" in found[1].fix  # an invalid topic name
    with_topics = [request for request in requests if request._topics]
    assert with_topics
    assert all(
        request._allow_auto_topic_creation is False for request in with_topics
    )  # a broker may have auto-create on


# --- groups -----------------------------------------------------------------------------------------------------------


async def test_a_group_without_committed_offsets_is_reported(admin: Admin, settings: KafkaSettings) -> None:
    """One group was never declared. The other lacks an offset on an added partition, which must not prevent startup."""
    topic = await topic_with(admin)
    groups = GroupTable(admin, settings)
    await groups.add([DeclaredGroup(topic, "declared", (0, 0), timedelta(days=7))], managed_topic=topic)
    await commit(settings, topic, "declared", 0, [0, 1])
    spec = TopicSpec(topic, (GroupSpec("declared"), GroupSpec("undeclared")))
    assert summarize(await findings_on(admin, settings, spec)) == [
        (RISKS, "position", "missing (partition 2)"),
        (LOSES, "position", "missing (partitions 0, 1, 2)"),
    ]


@pytest.mark.soak
async def test_a_group_with_expired_offsets_is_reported_with_a_command_that_removes_it(
    admin: Admin, settings: KafkaSettings
) -> None:
    """S2: Kafka no longer lists such a group."""
    topic = await topic_with(admin)
    groups = GroupTable(admin, settings)
    await groups.add([DeclaredGroup(topic, "forgotten", (0, 0, 0), timedelta(days=7))], managed_topic=topic)
    (finding,) = await findings_on(admin, settings, TopicSpec(topic))
    assert (finding.severity, finding.subject) == (RISKS, f"group forgotten@{topic}")

    java = f"{program('java', 'java')} -cp '{kafka_jars()}/*' org.apache.kafka.tools.ConsoleProducer"
    command = finding.fix[finding.fix.index("echo ") :].replace("kafka-console-producer.sh", java)
    await anyio.run_process(["/bin/sh", "-c", command])

    assert await groups.of(topic) == []
    assert await findings_on(admin, settings, TopicSpec(topic)) == []


@pytest.mark.full
async def test_an_offset_outside_the_log_is_reported_with_the_number_of_affected_messages(
    admin: Admin, settings: KafkaSettings
) -> None:
    """Unread messages were deleted on one partition. The others lost handled messages, as in an unclean election."""
    topic = await topic_with(admin)
    await commit(settings, topic, "g", 1, [0])
    await commit(settings, topic, "g", 7, [1, 2])
    await write(settings, topic, 5)
    await admin.delete_before(topic, {0: 4})

    removed, truncated = await findings_on(admin, settings, TopicSpec(topic, (GroupSpec("g"),)))
    without_group = await findings_on(admin, settings, TopicSpec(topic))

    assert summarize([removed, truncated]) == [
        (LOSES, "position", "3 messages before the start of the log (partition 0)"),
        (LOSES, "position", "14 messages beyond the end of the log (partitions 1, 2)"),
    ]
    assert [finding.severity for finding in without_group] == [RISKS, RISKS]  # the group may no longer be in use
    assert f"--group 'g@{topic}' --topic {topic}:0 --reset-offsets --to-earliest" in removed.fix
    assert f"--topic {topic}:1,2 --reset-offsets" in truncated.fix


@pytest.mark.full
async def test_a_group_that_commits_during_the_audit_is_not_reported(
    admin: Admin, settings: KafkaSettings, monkeypatch: pytest.MonkeyPatch
) -> None:
    topic = await topic_with(admin)
    committed = admin.commits

    async def after_more_was_handled(*arguments: Any) -> dict[int, int]:
        await write(settings, topic, 3)
        await commit(settings, topic, "g", 3, [0])
        return await committed(*arguments)

    await commit(settings, topic, "g", 0, range(3))
    monkeypatch.setattr(admin, "commits", after_more_was_handled)

    assert await findings_on(admin, settings, TopicSpec(topic)) == []


# --- unreadable resources ---------------------------------------------------------------------------------------------


def fail(error: Exception) -> Callable[..., Any]:
    def refuse(*_: object) -> Any:
        raise error

    return refuse


async def test_a_check_without_permission_is_reported_as_unseen(admin: Admin, settings: KafkaSettings) -> None:
    topic = await topic_with(admin)
    await commit(settings, topic, "g", 0, range(3))
    patched = PatchedAdmin(
        admin,
        topic_settings=fail(errors.TopicAuthorizationFailedError()),
        broker_settings=fail(errors.ClusterAuthorizationFailedError()),
        commits=fail(errors.GroupAuthorizationFailedError()),
    )

    found = await patched.audit(settings, TopicSpec(topic, (GroupSpec("g"),)))

    assert {(finding.severity, finding.found) for finding in found} == {(UNSEEN, "not permitted to be read")}
    fixes = " ".join(finding.fix for finding in found)
    for permission in (
        f"DescribeConfigs --topic '{topic}'",
        "DescribeConfigs --cluster",
        f"Describe --group 'g@{topic}'",
    ):
        assert f"--operation {permission}" in fixes


async def test_an_unresponsive_broker_is_reported_as_unseen_and_the_others_are_checked(
    admin: Admin, settings: KafkaSettings
) -> None:
    """S2"""

    def respond(values: dict[str, str], number: int) -> dict[str, str | None]:
        if number == 2:
            raise BrokerUnavailable(settings.url, "no answer")
        return {**values, "auto.create.topics.enable": "true", "offsets.retention.minutes": None}

    found = await PatchedAdmin(admin, broker_settings=respond).audit(settings)

    assert [(finding.severity, finding.subject, finding.found) for finding in found] == [
        (UNSEEN, "broker 2", "could not be read"),
        (RISKS, "brokers 1, 3", "true"),
        (UNSEEN, "brokers", "not reported: offsets.retention.minutes"),
    ]


# --- degraded or small clusters ---------------------------------------------------------------------------------------

THREE_RACKS = [Broker(1, "r1"), Broker(2, "r2"), Broker(3, "r3")]
ONE_RACK = [replace(broker, rack="r1") for broker in THREE_RACKS]
NO_RACKS = [replace(broker, rack=None) for broker in THREE_RACKS]
HEALTHY = Partition(0, 1, (1, 2, 3), (1, 2, 3))


@pytest.mark.full
@pytest.mark.parametrize(
    ("partition", "brokers", "expected"),
    [
        (HEALTHY, THREE_RACKS, []),
        (HEALTHY, ONE_RACK, [(LOSES, "racks of replicas", "1")]),
        (HEALTHY, [*ONE_RACK[:2], THREE_RACKS[2]], [(RISKS, "racks of replicas", "2")]),
        (HEALTHY, NO_RACKS, [(RISKS, "broker.rack", "not configured (brokers 1, 2, 3)")]),  # racks are not guessed
        (replace(HEALTHY, in_sync=(1, 2)), THREE_RACKS, [(RISKS, "replicas in sync", "2 of 3, without broker 3")]),
        (
            replace(HEALTHY, in_sync=(1,)),
            THREE_RACKS,
            [(LOSES, "replicas in sync", "too few: 1 of 3, without broker 2, 3")],
        ),
        (
            Partition(0, -1, (1, 2, 3), (1, 2)),
            THREE_RACKS[:2],  # a broker that is down still counts toward the size of the cluster
            [(LOSES, "leader", "none"), (RISKS, "replicas in sync", "2 of 3, without broker 3")],
        ),
        (
            Partition(0, 1, (1,), (1,)),
            THREE_RACKS[:1],
            [(LOSES, "replicas", "1"), (LOSES, "brokers", "1")],
        ),
    ],
)
async def test_replicas_that_a_single_failure_can_destroy_are_reported(
    admin: Admin, settings: KafkaSettings, partition: Partition, brokers: list[Broker], expected: list[Any]
) -> None:
    topic = await topic_with(admin)
    patched = PatchedAdmin(
        admin,
        partitions=lambda real, name: [partition] if name == topic else None,
        brokers=lambda real: brokers,
        broker_settings=lambda real, number: real,
    )
    found = await patched.audit(settings, TopicSpec(topic))
    assert summarize(found) == expected
    assert all(
        finding.passing for finding in found if finding.setting in ("leader", "replicas in sync")
    )  # startup waits


async def test_an_unsafe_broker_config_is_reported(admin: Admin, settings: KafkaSettings) -> None:
    unsafe = {
        "unclean.leader.election.enable": ("true", RISKS, "--entity-type brokers --entity-default --alter"),
        "auto.create.topics.enable": ("true", RISKS, "auto.create.topics.enable=false in each"),
        "offsets.retention.minutes": ("1440", RISKS, "offsets.retention.minutes=10080"),
        "socket.request.max.bytes": ("1000000", RISKS, "socket.request.max.bytes=104857600"),
        "offsets.topic.replication.factor": ("1", LOSES, "offsets.topic.replication.factor=3"),
        "controller.quorum.voters": ("1@a:1", LOSES, "three controllers"),
    }
    changed = {setting: value for setting, (value, _, _) in unsafe.items()}
    patched = PatchedAdmin(
        admin,
        broker_settings=lambda values, number: {**values, **changed} if number == 2 else values,
        partition_counts=lambda real, names: {},  # Kafka has not yet created __consumer_offsets
    )

    found = await patched.audit(settings, TopicSpec(await topic_with(admin)))

    assert {finding.setting: finding.severity for finding in found} == {
        name: severity for name, (_, severity, _) in unsafe.items()
    }
    for finding in found:
        assert finding.subject in ("broker 2", "controllers")
        assert unsafe[finding.setting][2] in finding.fix
