"""The live audit: a sound topic passes, and each unsafe value is a finding that says what to do (S2, S3).

What cannot be had on the shared cluster without stopping a broker (racks, replicas out of sync, a small cluster) is
planted: one answer of the real cluster is changed on its way to the audit.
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

SOUND = {"retention.ms": "-1", "message.timestamp.type": "LogAppendTime", "max.message.bytes": "1100000"}
LOSES, RISKS, UNSEEN = Severity.LOSES, Severity.RISKS, Severity.UNSEEN
DEVELOPMENT = Durability.DEVELOPMENT
OF_TOPICS = [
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
        yield admin


class Planted:
    """The questions to the real cluster; ``changed`` gets the answers to some of them, and what was asked about."""

    def __init__(self, admin: Admin, **changed: Callable[..., Any]) -> None:
        self._admin, self._changed = admin, changed

    def __getattr__(self, name: str) -> Any:
        question = getattr(self._admin, name)
        if name not in self._changed:
            return question

        async def answer(*about: Any, **options: Any) -> Any:
            return self._changed[name](await question(*about, **options), *about)

        return answer

    async def audit(self, settings: KafkaSettings, *topics: TopicSpec) -> Sequence[Finding]:
        return await audit(cast(Admin, self), settings, topics)


async def topic_with(admin: Admin, *, replicas: int = 3, **configs: str) -> str:
    topic = f"audit-{uuid.uuid4()}"
    await admin.create(NewTopic(topic, 3, replicas, topic_configs={**SOUND, **configs}))
    await admin.wait_for_leaders(topic)
    return topic


async def commit(settings: KafkaSettings, topic: str, group: str, offset: int, partitions: Sequence[int]) -> None:
    async with open_consumer(settings, group_id(topic, group)) as consumer:
        places = [TopicPartition(topic, number) for number in partitions]
        consumer.assign(places)
        await consumer.commit(dict.fromkeys(places, offset))


async def write(settings: KafkaSettings, topic: str, count: int) -> None:
    """Write records to partition 0."""
    async with AIOKafkaProducer(bootstrap_servers=list(settings.servers), acks="all") as producer:
        for _ in range(count):
            await producer.send_and_wait(topic, b"x", partition=0)


async def findings_on(admin: Admin, settings: KafkaSettings, *topics: TopicSpec) -> list[Finding]:
    """Return what the audit says about these topics and their groups."""
    found = await audit(admin, settings, topics)
    return [finding for finding in found if any(topic.name in finding.subject for topic in topics)]


def in_short(findings: Sequence[Finding]) -> list[tuple[Severity, str, str]]:
    return [(one.severity, one.setting, one.found) for one in findings]


# --- topics -----------------------------------------------------------------------------------------------------------


async def test_a_sound_topic_on_a_sound_cluster_has_nothing_to_be_said(admin: Admin, settings: KafkaSettings) -> None:
    topic = await topic_with(admin)
    await commit(settings, topic, "g", 0, range(3))
    assert await audit(admin, settings, [TopicSpec(topic, (GroupSpec("g"),))]) == []
    assert await audit(admin, settings, []) == []


async def test_an_unsafe_setting_of_a_topic_is_its_finding_and_the_command_mends_it(
    admin: Admin, settings: KafkaSettings
) -> None:
    topics = [TopicSpec(await topic_with(admin, **change)) for change, _ in OF_TOPICS]

    found = await findings_on(admin, settings, *topics)

    expected = [(severity, *next(iter(change.items()))) for change, severity in OF_TOPICS]
    assert in_short(found) == expected
    mended = []
    for topic, finding in zip(topics, found, strict=True):
        assert finding.fix.startswith("kafka-configs.sh --bootstrap-server 127.0.0.1:")
        command, _, change = finding.fix.partition(" --alter --add-config ")
        assert command.endswith(f"--entity-name {topic.name}")
        mended.append(TopicSpec(await topic_with(admin, **dict([change.split("=")]))))
    assert await findings_on(admin, settings, *mended) == []


async def test_an_unsafe_setting_of_a_topic_of_reliamqs_own_is_a_finding(admin: Admin, settings: KafkaSettings) -> None:
    await create_delay_topic(admin, settings)
    unsafe = {
        GROUPS_TOPIC: {"min.insync.replicas": "1", "cleanup.policy": "compact,delete"},
        DELAYS_TOPIC: {"unclean.leader.election.enable": "true", "cleanup.policy": "compact", "retention.ms": "1000"},
    }
    planted = Planted(admin, topic_settings=lambda values, name: {**values, **unsafe.get(name, {})})
    found = {(one.subject, one.setting): one for one in await planted.audit(settings)}
    assert found.keys() == {(f"topic {topic}", setting) for topic, changes in unsafe.items() for setting in changes}
    assert [one.setting for one in found.values() if one.severity is not LOSES] == ["retention.ms"]


async def test_few_replicas_lose_whatever_min_insync_says_and_are_accepted_for_development(
    admin: Admin, settings: KafkaSettings
) -> None:
    """min.insync.replicas is 2 on both, and Kafka does not keep to it on the first."""
    alone, two = await topic_with(admin, replicas=1), await topic_with(admin, replicas=2)
    found = await findings_on(admin, settings, TopicSpec(alone), TopicSpec(two))
    assert in_short(found) == [
        (LOSES, "replicas", "1 (partitions 0, 1, 2)"),
        (RISKS, "replicas", "2 (partitions 0, 1, 2)"),
    ]
    assert f'"topic": "{alone}", "partition": 0, "replicas": [1, 2, 3]' in found[0].fix

    (eased,) = await findings_on(admin, settings, TopicSpec(alone, durability=DEVELOPMENT))
    assert eased.severity is RISKS


async def test_a_missing_topic_is_named_and_not_made_by_asking(
    admin: Admin, settings: KafkaSettings, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("reliamq_kafka.audit.audit.METADATA_DELAY_SECONDS", 0.5)
    topic, asked = f"audit-{uuid.uuid4()}", list[MetadataRequest]()
    send = admin._client._send_request

    async def listen(request: Any, node_id: int | None = None) -> Any:
        asked.append(request) if isinstance(request, MetadataRequest) else None
        return await send(request, node_id)

    admin._client._send_request = listen
    found = await findings_on(admin, settings, TopicSpec(topic, (GroupSpec("g"),)), TopicSpec("größe"))
    assert in_short(found) == [(RISKS, "topic", "missing"), (UNSEEN, "partitions", "could not be read")]
    assert "declare" in found[0].fix
    assert "InvalidTopic" in found[1].fix  # a name that Kafka cannot have
    naming = [one for one in asked if one._topics]
    assert naming
    assert all(one._allow_auto_topic_creation is False for one in naming)  # a broker may have auto-create on


# --- groups -----------------------------------------------------------------------------------------------------------


async def test_a_group_without_a_position_is_named(admin: Admin, settings: KafkaSettings) -> None:
    """Nobody declared one of them.  The other was declared, and a partition was added: no worker may fail to start."""
    topic, groups = await topic_with(admin), GroupTable(admin, settings)
    await groups.add([DeclaredGroup(topic, "declared", (0, 0), timedelta(days=7))], managed_topic=topic)
    await commit(settings, topic, "declared", 0, [0, 1])
    asked = TopicSpec(topic, (GroupSpec("declared"), GroupSpec("undeclared")))
    assert in_short(await findings_on(admin, settings, asked)) == [
        (RISKS, "position", "missing (partition 2)"),
        (LOSES, "position", "missing (partitions 0, 1, 2)"),
    ]


@pytest.mark.soak
async def test_a_group_whose_offsets_kafka_forgot_is_named_and_the_command_takes_it_out(
    admin: Admin, settings: KafkaSettings
) -> None:
    """S2: Kafka does not list it any more."""
    topic, groups = await topic_with(admin), GroupTable(admin, settings)
    await groups.add([DeclaredGroup(topic, "forgotten", (0, 0, 0), timedelta(days=7))], managed_topic=topic)
    (finding,) = await findings_on(admin, settings, TopicSpec(topic))
    assert (finding.severity, finding.subject) == (RISKS, f"group forgotten@{topic}")

    java = f"{program('java', 'java')} -cp '{kafka_jars()}/*' org.apache.kafka.tools.ConsoleProducer"
    command = finding.fix[finding.fix.index("echo ") :].replace("kafka-console-producer.sh", java)
    await anyio.run_process(["/bin/sh", "-c", command])

    assert await groups.of(topic) == []
    assert await findings_on(admin, settings, TopicSpec(topic)) == []


async def test_a_group_that_stands_outside_the_log_is_named_with_how_much_it_misses(
    admin: Admin, settings: KafkaSettings
) -> None:
    """Some messages were removed unread; others are gone that it had handled, as after an unclean election."""
    topic = await topic_with(admin)
    await commit(settings, topic, "g", 1, [0])
    await commit(settings, topic, "g", 7, [1, 2])
    await write(settings, topic, 5)
    await admin.delete_before(topic, {0: 4})

    removed, cut_off = await findings_on(admin, settings, TopicSpec(topic, (GroupSpec("g"),)))
    of_others = await findings_on(admin, settings, TopicSpec(topic))

    assert in_short([removed, cut_off]) == [
        (LOSES, "position", "3 messages before the start of the log (partition 0)"),
        (LOSES, "position", "14 messages beyond the end of the log (partitions 1, 2)"),
    ]
    assert [one.severity for one in of_others] == [RISKS, RISKS]  # nobody may need the group any more
    assert f"--group 'g@{topic}' --topic {topic}:0 --reset-offsets --to-earliest" in removed.fix
    assert f"--topic {topic}:1,2 --reset-offsets" in cut_off.fix


async def test_a_group_that_goes_on_while_it_is_looked_at_is_within_the_log(
    admin: Admin, settings: KafkaSettings, monkeypatch: pytest.MonkeyPatch
) -> None:
    topic, committed = await topic_with(admin), admin.commits

    async def after_more_was_handled(*asked: Any) -> dict[int, int]:
        await write(settings, topic, 3)
        await commit(settings, topic, "g", 3, [0])
        return await committed(*asked)

    await commit(settings, topic, "g", 0, range(3))
    monkeypatch.setattr(admin, "commits", after_more_was_handled)

    assert await findings_on(admin, settings, TopicSpec(topic)) == []


# --- what may not be read ---------------------------------------------------------------------------------------------


def fail(error: Exception) -> Callable[..., Any]:
    def refuse(*_: object) -> Any:
        raise error

    return refuse


async def test_what_may_not_be_read_is_unseen_and_no_pass(admin: Admin, settings: KafkaSettings) -> None:
    topic = await topic_with(admin)
    await commit(settings, topic, "g", 0, range(3))
    planted = Planted(
        admin,
        topic_settings=fail(errors.TopicAuthorizationFailedError()),
        broker_settings=fail(errors.ClusterAuthorizationFailedError()),
        commits=fail(errors.GroupAuthorizationFailedError()),
    )

    found = await planted.audit(settings, TopicSpec(topic, (GroupSpec("g"),)))

    assert {(one.severity, one.found) for one in found} == {(UNSEEN, "not permitted to be read")}
    fixes = " ".join(one.fix for one in found)
    for permission in (
        f"DescribeConfigs --topic '{topic}'",
        "DescribeConfigs --cluster",
        f"Describe --group 'g@{topic}'",
    ):
        assert f"--operation {permission}" in fixes


async def test_a_broker_that_is_silent_is_unseen_and_the_others_are_judged(
    admin: Admin, settings: KafkaSettings
) -> None:
    """S2"""

    def answer(values: dict[str, str], number: int) -> dict[str, str | None]:
        if number == 2:
            raise BrokerUnavailable(settings.url, "no answer")
        return {**values, "auto.create.topics.enable": "true", "offsets.retention.minutes": None}

    found = await Planted(admin, broker_settings=answer).audit(settings)

    assert [(one.severity, one.subject, one.found) for one in found] == [
        (UNSEEN, "broker 2", "could not be read"),
        (RISKS, "brokers 1, 3", "true"),
        (UNSEEN, "brokers", "not reported: offsets.retention.minutes"),
    ]


# --- a cluster in another state ---------------------------------------------------------------------------------------

THREE = [Broker(1, "r1"), Broker(2, "r2"), Broker(3, "r3")]
ONE_RACK = [replace(broker, rack="r1") for broker in THREE]
CLOSED_ADDRESS = [replace(broker, rack=None) for broker in THREE]
WHOLE = Partition(0, 1, (1, 2, 3), (1, 2, 3))


@pytest.mark.parametrize(
    ("partition", "brokers", "expected"),
    [
        (WHOLE, THREE, []),
        (WHOLE, ONE_RACK, [(LOSES, "racks of replicas", "1")]),
        (WHOLE, [*ONE_RACK[:2], THREE[2]], [(RISKS, "racks of replicas", "2")]),
        (WHOLE, CLOSED_ADDRESS, [(RISKS, "broker.rack", "not configured (brokers 1, 2, 3)")]),  # racks are not guessed
        (replace(WHOLE, in_sync=(1, 2)), THREE, [(RISKS, "replicas in sync", "2 of 3, without broker 3")]),
        (replace(WHOLE, in_sync=(1,)), THREE, [(LOSES, "replicas in sync", "too few: 1 of 3, without broker 2, 3")]),
        (
            Partition(0, -1, (1, 2, 3), (1, 2)),
            THREE[:2],  # the third counts: a cluster that has lost one of three is no small one
            [(LOSES, "leader", "none"), (RISKS, "replicas in sync", "2 of 3, without broker 3")],
        ),
        (
            Partition(0, 1, (1,), (1,)),
            THREE[:1],
            [(LOSES, "replicas", "1"), (LOSES, "brokers", "1")],
        ),
    ],
)
async def test_copies_that_one_accident_can_take_are_findings(
    admin: Admin, settings: KafkaSettings, partition: Partition, brokers: list[Broker], expected: list[Any]
) -> None:
    topic = await topic_with(admin)
    planted = Planted(
        admin,
        partitions=lambda real, name: [partition] if name == topic else None,
        brokers=lambda real: brokers,
        broker_settings=lambda real, number: real,
    )
    found = await planted.audit(settings, TopicSpec(topic))
    assert in_short(found) == expected
    assert all(one.passing for one in found if one.setting in ("leader", "replicas in sync"))  # a start waits


async def test_an_unsafe_setting_of_a_broker_is_a_finding(admin: Admin, settings: KafkaSettings) -> None:
    unsafe = {
        "unclean.leader.election.enable": ("true", RISKS, "--entity-type brokers --entity-default --alter"),
        "auto.create.topics.enable": ("true", RISKS, "auto.create.topics.enable=false in each"),
        "offsets.retention.minutes": ("1440", RISKS, "offsets.retention.minutes=10080"),
        "socket.request.max.bytes": ("1000000", RISKS, "socket.request.max.bytes=104857600"),
        "offsets.topic.replication.factor": ("1", LOSES, "offsets.topic.replication.factor=3"),
        "controller.quorum.voters": ("1@a:1", LOSES, "three controllers"),
    }
    changed = {setting: value for setting, (value, _, _) in unsafe.items()}
    planted = Planted(
        admin,
        broker_settings=lambda values, number: {**values, **changed} if number == 2 else values,
        partition_counts=lambda real, names: {},  # Kafka has yet to make __consumer_offsets
    )

    found = await planted.audit(settings, TopicSpec(await topic_with(admin)))

    assert {one.setting: one.severity for one in found} == {name: severity for name, (_, severity, _) in unsafe.items()}
    for one in found:
        assert one.subject in ("broker 2", "controllers")
        assert unsafe[one.setting][2] in one.fix
