"""Safe shelter on a real cluster: what is declared is there, and what is there is left alone (S1, C9)."""

from __future__ import annotations

import re
import time
import uuid
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path

import anyio
import pytest
from aiokafka import AIOKafkaConsumer, TopicPartition
from aiokafka.admin import NewTopic
from aiokafka.errors import InvalidConfigurationError, KafkaError, PolicyViolationError
from aiokafka.protocol.commit import OffsetFetchResponse_v3

from reliamq.spi import (
    Ack,
    BrokerUnavailable,
    ConfigurationError,
    Confirmation,
    DeadLetterRecord,
    Durability,
    Finding,
    GroupSpec,
    Rejection,
    Severity,
    TopicSpec,
)
from reliamq_kafka.backend import KafkaBackend
from reliamq_kafka.catalog import groups as groups_module
from reliamq_kafka.catalog.dead_letters import open_dead_letters
from reliamq_kafka.catalog.groups import DeclaredGroup, GroupTable
from reliamq_kafka.catalog.internal_topics import GROUPS_TOPIC
from reliamq_kafka.catalog.tables import Table
from reliamq_kafka.catalog.topics import OVERHEAD_BYTES
from reliamq_kafka.publisher import open_publisher
from reliamq_kafka.settings import KafkaSettings, read_settings
from reliamq_kafka.storage import storage as storage_module
from reliamq_kafka.storage.storage import open_storage
from reliamq_kafka.wire.admin import group_id, open_admin
from tests.backends.kafka.conftest import PARTITIONS, log_of, message
from tests.support.servers.closed_port import CLOSED_ADDRESS
from tests.support.servers.kafka import KafkaCluster

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("kafka")]


@pytest.fixture
def settings(kafka: KafkaCluster) -> KafkaSettings:
    return read_settings(kafka.url, {"request_timeout_seconds": 5, "partitions": PARTITIONS})


def spec(*groups: str | GroupSpec, topic: str = "", **fields: object) -> TopicSpec:
    named = tuple(one if isinstance(one, GroupSpec) else GroupSpec(one) for one in groups)
    return TopicSpec(topic or f"test-{uuid.uuid4()}", named, **fields)  # type: ignore[arg-type]


async def declare(settings: KafkaSettings, *topics: TopicSpec) -> list[Finding]:
    async with open_storage(settings) as storage:
        return list(await storage.declare(topics))


async def offsets(settings: KafkaSettings, topic: str, group: str) -> dict[int, int]:
    async with open_admin(settings) as admin:
        return await admin.committed(group_id(topic, group), topic, range(PARTITIONS))


async def publish(settings: KafkaSettings, topic: str, count: int) -> None:
    async with open_publisher(settings) as publisher:
        sent = [message(topic, str(number), None) for number in range(count)]
        outcomes = await publisher.send(sent, deadline=time.monotonic() + 20)
    assert {type(one) for one in outcomes} == {Confirmation}


@asynccontextmanager
async def member(settings: KafkaSettings, topic: str, group: str) -> AsyncIterator[AIOKafkaConsumer]:
    consumer = AIOKafkaConsumer(
        topic,
        bootstrap_servers=list(settings.servers),
        group_id=group_id(topic, group),
        enable_auto_commit=False,
        auto_offset_reset="earliest",
    )
    await consumer.start()
    try:
        yield consumer
    finally:
        await consumer.stop()


async def test_a_declared_topic_is_as_safe_as_asked(settings: KafkaSettings) -> None:
    """S1"""
    asked = spec("g", max_message_bytes=5000)

    assert await declare(settings, asked) == []

    async with open_admin(settings) as admin:
        partitions = await admin.partitions(asked.name) or []
        live = await admin.topic_settings(asked.name)
        table = await admin.topic_settings(GROUPS_TOPIC)
        table_partitions = await admin.partitions(GROUPS_TOPIC) or []
    assert [len(part.replicas) for part in partitions] == [3] * PARTITIONS
    expected = {
        "min.insync.replicas": "2",
        "unclean.leader.election.enable": "false",
        "cleanup.policy": "delete",
        "retention.ms": "-1",
        "retention.bytes": "-1",
        "message.timestamp.type": "LogAppendTime",
        "max.message.bytes": str(5000 + OVERHEAD_BYTES),
    }
    assert {name: live[name] for name in expected} == expected
    assert (table["cleanup.policy"], table["min.insync.replicas"]) == ("compact", "2")
    assert [len(part.replicas) for part in table_partitions] == [3]
    assert await offsets(settings, asked.name, "g") == dict.fromkeys(range(PARTITIONS), 0)


async def test_declaring_five_times_at_once_is_the_same_as_once(settings: KafkaSettings) -> None:
    """S1"""
    asked = spec("one", GroupSpec("two", "latest"))
    findings: list[Finding] = []

    async def one() -> None:
        findings.extend(await declare(settings, asked))

    async with anyio.create_task_group() as tasks:
        for _ in range(5):
            tasks.start_soon(one)

    assert findings == []
    for group in ("one", "two"):
        assert await offsets(settings, asked.name, group) == dict.fromkeys(range(PARTITIONS), 0)


async def test_a_topic_that_is_there_and_loses_messages_is_left_alone_and_said(settings: KafkaSettings) -> None:
    """S1"""
    weak = {
        "cleanup.policy": "compact,delete",
        "retention.ms": "3600000",
        "retention.bytes": "1000000",
        "unclean.leader.election.enable": "true",
        "max.message.bytes": str(1000 + OVERHEAD_BYTES),
    }
    asked = spec("g")
    async with open_admin(settings) as admin:
        await admin.create(NewTopic(asked.name, 1, 1, topic_configs=weak))

        findings = await declare(settings, asked)

        live = await admin.topic_settings(asked.name)
        assert len(await admin.partitions(asked.name) or []) == 1
    assert {name: live[name] for name in weak} == weak
    assert {one.setting for one in findings if one.severity is Severity.LOSES} == {
        "cleanup.policy",
        "unclean.leader.election.enable",
        "replicas",
    }
    assert {one.setting for one in findings if one.severity is Severity.RISKS} == {
        "retention.ms",
        "retention.bytes",
    }
    assert {one.setting for one in findings if one.severity is Severity.NOTE} == {"max_message_bytes", "partitions"}
    assert all(one.subject == f"topic {asked.name}" and one.why and one.fix for one in findings)


async def test_a_cluster_that_is_too_small_is_a_finding_unless_only_development_is_asked(
    settings: KafkaSettings,
) -> None:
    """S1 S3"""
    large = settings.model_copy(update={"replication_factor": 5, "min_insync_replicas": 4})
    real, toy = spec("g"), spec("g", durability=Durability.DEVELOPMENT)

    findings = await declare(large, real, toy)

    assert [(one.severity, one.subject, one.setting) for one in findings] == [
        (Severity.LOSES, f"topic {GROUPS_TOPIC}", "min.insync.replicas"),  # it is there, with fewer
        (Severity.LOSES, f"topic {real.name}", "topic"),
        (Severity.RISKS, f"topic {toy.name}", "min.insync.replicas"),
    ]
    assert not any(one.severity is Severity.LOSES for one in await declare(large, toy))
    async with open_admin(settings) as admin:
        assert await admin.partitions(real.name) is None
        assert [len(part.replicas) for part in await admin.partitions(toy.name) or []] == [3] * PARTITIONS
        assert (await admin.topic_settings(toy.name))["min.insync.replicas"] == "3"


async def test_the_table_of_groups_is_not_made_with_fewer_copies_while_a_cluster_is_coming_up(
    settings: KafkaSettings, monkeypatch: pytest.MonkeyPatch
) -> None:
    """S1: it would stay so."""
    name = f"test-groups-{uuid.uuid4()}"
    for module in (groups_module, storage_module):
        monkeypatch.setattr(module, "GROUPS_TOPIC", name)
    more_brokers, asked = settings.model_copy(update={"replication_factor": 5}), spec("g")
    async with open_admin(settings) as admin:
        (finding,) = await declare(more_brokers, asked)
        assert (finding.severity, finding.subject) == (Severity.LOSES, f"topic {name}")
        assert await admin.partitions(name) is None
        assert await admin.partitions(asked.name) is None

        assert await declare(settings, asked) == []
        (partition,) = await admin.partitions(name) or []
        assert len(partition.replicas) == 3


@pytest.mark.parametrize("error", [PolicyViolationError, InvalidConfigurationError])
async def test_where_a_policy_permits_smaller_messages_a_topic_of_reliamqs_own_is_made_for_those(
    settings: KafkaSettings, monkeypatch: pytest.MonkeyPatch, error: type[KafkaError]
) -> None:
    """As hosted clusters have it: Confluent's, Redpanda's."""
    async with open_admin(settings) as admin:
        create = admin.create

        async def create_by_policy(topic: NewTopic) -> None:
            if int(topic.topic_configs["max.message.bytes"]) > 8 * 1024 * 1024:
                raise error
            await create(topic)

        monkeypatch.setattr(admin, "create", create_by_policy)
        table = Table(admin, settings, f"test-table-{uuid.uuid4()}", 99 * 1024 * 1024)
        assert await table.create()
        assert (await admin.topic_settings(table.name))["max.message.bytes"] == str(8 * 1024 * 1024)


@pytest.mark.parametrize(
    ("name", "said"),
    [("orders#1", "a-z, A-Z, 0-9, '.', '_' and '-'"), ("é", "a-z, A-Z, 0-9"), ("..", "a-z"), ("UUID.a_b", "collides")],
)
async def test_a_name_that_kafka_forbids_is_refused_at_once(settings: KafkaSettings, name: str, said: str) -> None:
    name = name.replace("UUID", str(uuid.uuid4()))
    await declare(settings, spec(topic=name.replace(".", "_") if "_" in name else "some-other"))

    with pytest.raises(ConfigurationError, match=re.escape(said)), anyio.fail_after(20):
        await declare(settings, spec(topic=name))


async def test_a_new_group_begins_at_the_first_or_behind_the_last_message(settings: KafkaSettings) -> None:
    """C9"""
    old = spec("old")
    await declare(settings, old)
    await publish(settings, old.name, 3 * PARTITIONS)

    await declare(settings, spec("old", "earliest", GroupSpec("latest", "latest"), topic=old.name))

    assert await offsets(settings, old.name, "earliest") == dict.fromkeys(range(PARTITIONS), 0)
    ends = [len(partition) for partition in await log_of(settings, old.name)]
    assert await offsets(settings, old.name, "latest") == dict(enumerate(ends))


async def test_a_group_that_is_there_is_left_where_it_is(settings: KafkaSettings) -> None:
    """S1 C9: at work or not, and where it has no offsets because it has not finished anything yet."""
    asked = spec("g", GroupSpec("h", "latest"))
    await declare(settings, asked)
    await publish(settings, asked.name, 3 * PARTITIONS)
    async with member(settings, asked.name, "g") as one, member(settings, asked.name, "undeclared"):
        await one.commit(dict.fromkeys(one.assignment(), 2))
        findings = await declare(settings, spec("g", GroupSpec("h", "latest"), "undeclared", topic=asked.name))
        assert findings == []
        assert await offsets(settings, asked.name, "undeclared") == {}
    await declare(settings, asked)

    assert await offsets(settings, asked.name, "g") == dict.fromkeys(range(PARTITIONS), 2)
    assert await offsets(settings, asked.name, "h") == dict.fromkeys(range(PARTITIONS), 0)


async def test_a_group_whose_offsets_kafka_forgot_stays_known_and_begins_where_it_began(
    settings: KafkaSettings,
) -> None:
    """P3 C9: what it has not finished must not be skipped, so not at the end, wherever it was declared to begin."""
    asked = spec()
    await declare(settings, asked)
    async with open_admin(settings) as admin:
        first = (1,) * PARTITIONS
        await GroupTable(admin, settings).add([DeclaredGroup(asked.name, "g", first, timedelta(days=7))])
    await publish(settings, asked.name, 30 * PARTITIONS)  # so it is routed, and each partition has some

    await declare(settings, spec(GroupSpec("g", "latest"), topic=asked.name))

    assert await offsets(settings, asked.name, "g") == dict.fromkeys(range(PARTITIONS), 1)


@pytest.mark.soak
async def test_a_group_that_is_away_for_longer_than_kafka_keeps_positions_has_its_own(tmp_path: Path) -> None:
    """I1: a payout that runs once a month would be made again, because its processed ids are gone by then."""
    KafkaCluster.prepare(tmp_path)
    for file in tmp_path.glob("*/server.properties"):
        file.write_text(f"{file.read_text()}\noffsets.retention.minutes=1\noffsets.retention.check.interval.ms=1000\n")
    cluster = KafkaCluster.of(tmp_path)
    await anyio.to_thread.run_sync(cluster.start)
    try:
        settings, asked = read_settings(cluster.url, {"partitions": PARTITIONS}), spec("g")
        await declare(settings, asked)
        await publish(settings, asked.name, 30)
        place, handled = TopicPartition(asked.name, 0), 0
        async with KafkaBackend(cluster.url).subscription(asked.name, "g", lease=timedelta(seconds=30)) as worker:
            while handled < 30:
                came = await worker.receive(30, max_bytes=10**6, wait=timedelta(seconds=5))
                await worker.settle([Ack(one) for one in came])
                handled += len(came)
        reached = await offsets(settings, asked.name, "g")
        other = AIOKafkaConsumer(bootstrap_servers=cluster.addresses, group_id=f"other@{asked.name}")
        await other.start()
        other.assign([place])
        await other.commit({place: 0})
        await other.stop()

        with anyio.fail_after(200):
            while await offsets(settings, asked.name, "other"):
                await anyio.sleep(1)
        assert sum(reached.values()) == 30
        assert await offsets(settings, asked.name, "g") == reached
    finally:
        await anyio.to_thread.run_sync(cluster.stop)


@pytest.mark.parametrize("by", ["declaring", "an administrator"])
async def test_groups_of_a_topic_that_was_made_anew_begin_at_its_first_message(
    settings: KafkaSettings, by: str
) -> None:
    """C9: where they began in the log before says nothing."""
    asked = spec("g")
    await declare(settings, asked)
    await publish(settings, asked.name, 30)
    asked = spec("g", GroupSpec("late", "latest"), topic=asked.name)
    await declare(settings, asked)
    async with open_admin(settings) as admin:
        await admin._client.delete_topics([asked.name])
        with anyio.fail_after(20):
            while await admin.partitions(asked.name) is not None or await offsets(settings, asked.name, "late"):
                await anyio.sleep(0.1)
        if by == "an administrator":
            await admin.create(NewTopic(asked.name, PARTITIONS, 3))
            await admin.wait_for_leaders(asked.name)

    await declare(settings, asked)

    assert await offsets(settings, asked.name, "late") == dict.fromkeys(range(PARTITIONS), 0)
    assert await offsets(settings, asked.name, "g") == dict.fromkeys(range(PARTITIONS), 0)


async def test_retention_is_raised_and_not_lowered(settings: KafkaSettings) -> None:
    """S1"""
    asked = spec("g", retention=timedelta(hours=2))
    await declare(settings, asked)

    longer = await declare(settings, spec("g", topic=asked.name, retention=timedelta(hours=3)))
    shorter = await declare(settings, spec("g", "h", topic=asked.name, retention=timedelta(hours=1)))

    assert longer == []
    assert [(one.setting, one.found, one.severity) for one in shorter] == [("retention", "3:00:00", Severity.NOTE)]


async def test_an_open_publisher_hears_of_a_topic_and_a_group_as_soon_as_they_are_declared(
    settings: KafkaSettings,
) -> None:
    """P3 C9"""
    asked = spec("g")
    async with open_publisher(settings) as publisher:
        seen = []
        for topics in ((), (spec(topic=asked.name),), (asked,)):
            await declare(settings, *topics)
            sent = [message(asked.name, "m"), message(asked.name, "n", only_group="g")]
            seen += [type(one) for one in await publisher.send(sent, deadline=time.monotonic() + 20)]

    assert seen == [Rejection] * 4 + [Confirmation] * 2


async def test_a_clock_that_is_ahead_keeps_nobody_from_declaring_and_no_dead_letter_from_its_rest(
    settings: KafkaSettings, monkeypatch: pytest.MonkeyPatch
) -> None:
    """C5: Kafka refuses records from more than an hour ahead (message.timestamp.after.max.ms)."""
    real = time.time
    monkeypatch.setattr("time.time", lambda: real() + 7200)
    asked = spec("g")
    assert await declare(settings, asked) == []
    dead = DeadLetterRecord(message(asked.name, "x"), "g", "h", "why", "", 1, datetime.now(UTC), "0/0")
    async with open_dead_letters(settings) as dead_letters:
        (outcome,) = await dead_letters.add([dead], deadline=time.monotonic() + 20)
        assert isinstance(outcome, Confirmation)
        assert await dead_letters.remove([dead]) == 1


async def test_a_cluster_that_cannot_be_reached_is_unavailable() -> None:
    nowhere = read_settings(f"kafka://{CLOSED_ADDRESS}", {"request_timeout_seconds": 1})
    with pytest.raises(BrokerUnavailable, match=CLOSED_ADDRESS):
        await declare(nowhere, spec("g"))


async def test_a_group_whose_coordinator_cannot_say_is_not_taken_for_one_without_offsets(
    settings: KafkaSettings,
) -> None:
    """C9: the client's own method would take an error of the whole answer for an empty one."""
    loading, moved = OffsetFetchResponse_v3(0, [], 14), OffsetFetchResponse_v3(0, [("t", [(0, -1, "", 16)])], 0)
    told = OffsetFetchResponse_v3(0, [("t", [(0, 7, "", 0), (1, -1, "", 0)])], 0)
    answers = [loading, moved, told]

    class Client:
        async def find_coordinator(self, group: str) -> int:
            return 1

        async def _send_request(self, request: object, node: int) -> object:
            return answers.pop(0)

    async with open_admin(settings) as admin:
        admin._client = Client()
        assert await admin.committed("g@t", "t", [0, 1]) == {0: 7}
    assert answers == []
