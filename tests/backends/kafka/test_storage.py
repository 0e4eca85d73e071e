"""Declaring creates missing topics and groups, and does not change existing ones (S1, C9)."""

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
from reliamq_kafka.catalog.dead_letters import open_dead_letters
from reliamq_kafka.catalog.groups import DeclaredGroup, GroupTable
from reliamq_kafka.catalog.internal_topics import GROUPS_TOPIC
from reliamq_kafka.catalog.tables import Table
from reliamq_kafka.catalog.topics import OVERHEAD_BYTES
from reliamq_kafka.publisher import open_publisher
from reliamq_kafka.settings import KafkaSettings, read_settings
from reliamq_kafka.storage.storage import open_storage
from reliamq_kafka.wire.admin import Admin, group_id, open_admin
from tests.backends.kafka.conftest import PARTITIONS, delete_topic, log_of, message, without_single_node_findings
from tests.support.servers.closed_port import CLOSED_ADDRESS
from tests.support.servers.kafka import KafkaCluster
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("kafka")]


@pytest.fixture
def settings(settings: KafkaSettings) -> KafkaSettings:
    return settings.model_copy(update={"partitions": PARTITIONS})


def spec(*groups: str | GroupSpec, topic: str = "", **fields: object) -> TopicSpec:
    named = tuple(group if isinstance(group, GroupSpec) else GroupSpec(group) for group in groups)
    return TopicSpec(topic or f"test-{uuid.uuid4()}", named, **fields)  # type: ignore[arg-type]


async def declare(settings: KafkaSettings, *topics: TopicSpec) -> list[Finding]:
    async with open_storage(settings) as storage:
        return without_single_node_findings(settings, await storage.declare(topics))


async def offsets(settings: KafkaSettings, topic: str, group: str) -> dict[int, int]:
    async with open_admin(settings) as admin:
        return await admin.committed(group_id(topic, group), topic, range(PARTITIONS))


async def has_no_offsets(settings: KafkaSettings, topic: str, group: str) -> bool:
    return not await offsets(settings, topic, group)


async def publish(settings: KafkaSettings, topic: str, count: int) -> None:
    async with open_publisher(settings) as publisher:
        sent = [message(topic, str(number), None) for number in range(count)]
        outcomes = await publisher.send(sent, deadline=time.monotonic() + TIMEOUT_SECONDS)
    assert {type(outcome) for outcome in outcomes} == {Confirmation}


@asynccontextmanager
async def join_group(settings: KafkaSettings, topic: str, group: str) -> AsyncIterator[AIOKafkaConsumer]:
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


async def test_a_declared_topic_has_the_configured_durability(settings: KafkaSettings) -> None:
    """S1"""
    declared = spec("g", max_message_bytes=5000)

    assert await declare(settings, declared) == []

    async with open_admin(settings) as admin:
        partitions = await admin.partitions(declared.name) or []
        live = await admin.topic_settings(declared.name)
        table = await admin.topic_settings(GROUPS_TOPIC)
        table_partitions = await admin.partitions(GROUPS_TOPIC) or []
    assert [len(part.replicas) for part in partitions] == [settings.replication_factor] * PARTITIONS
    expected = {
        "min.insync.replicas": str(settings.min_insync_replicas),
        "unclean.leader.election.enable": "false",
        "cleanup.policy": "delete",
        "retention.ms": "-1",
        "retention.bytes": "-1",
        "message.timestamp.type": "LogAppendTime",
        "max.message.bytes": str(5000 + OVERHEAD_BYTES),
    }
    assert {name: live[name] for name in expected} == expected
    assert (table["cleanup.policy"], table["min.insync.replicas"]) == ("compact", str(settings.min_insync_replicas))
    assert [len(part.replicas) for part in table_partitions] == [settings.replication_factor]
    assert await offsets(settings, declared.name, "g") == dict.fromkeys(range(PARTITIONS), 0)


async def test_by_default_every_topic_is_requested_with_three_replicas_and_two_in_sync(
    kafka: KafkaCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """S1: this inspects the first request for each topic, because a single node refuses it."""
    requested = {}
    create = Admin.create

    async def record_request(admin: Admin, topic: NewTopic) -> bool:
        requested.setdefault(topic.name, (topic.replication_factor, topic.topic_configs["min.insync.replicas"]))
        return await create(admin, topic)

    monkeypatch.setattr(Admin, "create", record_request)

    defaults = read_settings(kafka.url, {})
    await declare(defaults, spec("g", durability=Durability.DEVELOPMENT, topic="development"))  # adds internal topics
    await declare(defaults, spec("g", topic="orders"))
    del requested["development"]

    assert requested.keys() >= {"orders", GROUPS_TOPIC}
    assert set(requested.values()) == {(3, "2")}


@pytest.mark.full
async def test_concurrent_declarations_are_idempotent(settings: KafkaSettings) -> None:
    """S1"""
    declared = spec("one", GroupSpec("two", "latest"))
    findings: list[Finding] = []

    async def declare_once() -> None:
        findings.extend(await declare(settings, declared))

    async with anyio.create_task_group() as tasks:
        for _ in range(5):
            tasks.start_soon(declare_once)

    assert findings == []
    for group in ("one", "two"):
        assert await offsets(settings, declared.name, group) == dict.fromkeys(range(PARTITIONS), 0)


@pytest.mark.full
async def test_an_existing_unsafe_topic_is_reported_and_not_changed(settings: KafkaSettings) -> None:
    """S1"""
    weak = {
        "cleanup.policy": "compact,delete",
        "retention.ms": "3600000",
        "retention.bytes": "1000000",
        "unclean.leader.election.enable": "true",
        "max.message.bytes": str(1000 + OVERHEAD_BYTES),
    }
    declared = spec("g")
    async with open_admin(settings) as admin:
        await admin.create(NewTopic(declared.name, 1, 1, topic_configs=weak))

        findings = await declare(settings, declared)

        live = await admin.topic_settings(declared.name)
        assert len(await admin.partitions(declared.name) or []) == 1
    assert {name: live[name] for name in weak} == weak
    assert {finding.setting for finding in findings if finding.severity is Severity.LOSES} == {
        "cleanup.policy",
        "unclean.leader.election.enable",
        "replicas",
    }
    assert {finding.setting for finding in findings if finding.severity is Severity.RISKS} == {
        "retention.ms",
        "retention.bytes",
    }
    assert {finding.setting for finding in findings if finding.severity is Severity.NOTE} == {
        "max_message_bytes",
        "partitions",
    }
    assert all(finding.subject == f"topic {declared.name}" and finding.why and finding.fix for finding in findings)


@pytest.mark.full
async def test_too_few_brokers_are_accepted_only_for_development(
    settings: KafkaSettings,
) -> None:
    """S1 S3"""
    await declare(settings, spec("g"))  # creates the internal topics
    large = settings.model_copy(update={"replication_factor": 5, "min_insync_replicas": 4})
    production = spec("g")
    development = spec("g", durability=Durability.DEVELOPMENT)

    findings = await declare(large, production, development)

    assert [(finding.severity, finding.subject, finding.setting) for finding in findings] == [
        (Severity.LOSES, f"topic {GROUPS_TOPIC}", "min.insync.replicas"),  # it exists with a lower value
        (Severity.LOSES, f"topic {production.name}", "topic"),
        (Severity.RISKS, f"topic {development.name}", "min.insync.replicas"),
    ]
    assert not any(finding.severity is Severity.LOSES for finding in await declare(large, development))
    async with open_admin(settings) as admin:
        assert await admin.partitions(production.name) is None
        assert [len(part.replicas) for part in await admin.partitions(development.name) or []] == [3] * PARTITIONS
        assert (await admin.topic_settings(development.name))["min.insync.replicas"] == "3"


async def test_the_group_table_is_not_created_with_fewer_replicas_while_brokers_are_missing(
    settings: KafkaSettings,
) -> None:
    """S1: Kafka does not add replicas when more brokers join."""
    name = GROUPS_TOPIC
    more_brokers = settings.model_copy(update={"replication_factor": 5})
    declared = spec("g")
    async with open_admin(settings) as admin:
        (finding,) = await declare(more_brokers, declared)
        assert (finding.severity, finding.subject) == (Severity.LOSES, f"topic {name}")
        assert await admin.partitions(name) is None
        assert await admin.partitions(declared.name) is None

        assert await declare(settings, declared) == []
        (partition,) = await admin.partitions(name) or []
        assert len(partition.replicas) == settings.replication_factor


@pytest.mark.parametrize("error", [PolicyViolationError, InvalidConfigurationError])
async def test_an_internal_topic_is_created_with_a_lower_size_limit_if_a_policy_requires_it(
    settings: KafkaSettings, monkeypatch: pytest.MonkeyPatch, error: type[KafkaError]
) -> None:
    """Confluent Cloud and Redpanda have such policies."""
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


@pytest.mark.full
@pytest.mark.parametrize(
    ("name", "explanation"),
    [("orders#1", "a-z, A-Z, 0-9, '.', '_' and '-'"), ("é", "a-z, A-Z, 0-9"), ("..", "a-z"), ("UUID.a_b", "collides")],
)
async def test_an_invalid_topic_name_is_a_configuration_error(
    settings: KafkaSettings, name: str, explanation: str
) -> None:
    name = name.replace("UUID", str(uuid.uuid4()))
    await declare(settings, spec(topic=name.replace(".", "_") if "_" in name else "some-other"))

    with pytest.raises(ConfigurationError, match=re.escape(explanation)), anyio.fail_after(TIMEOUT_SECONDS):
        await declare(settings, spec(topic=name))


@pytest.mark.full
async def test_a_new_group_starts_at_the_earliest_or_latest_offset(settings: KafkaSettings) -> None:
    """C9"""
    old = spec("old")
    await declare(settings, old)
    await publish(settings, old.name, 3 * PARTITIONS)

    await declare(settings, spec("old", "earliest", GroupSpec("latest", "latest"), topic=old.name))

    assert await offsets(settings, old.name, "earliest") == dict.fromkeys(range(PARTITIONS), 0)
    ends = [len(partition) for partition in await log_of(settings, old.name)]
    assert await offsets(settings, old.name, "latest") == dict(enumerate(ends))


@pytest.mark.full
async def test_declaring_does_not_move_an_existing_group(settings: KafkaSettings) -> None:
    """S1 C9: this applies to active groups, inactive groups, and active groups that have not committed yet."""
    declared = spec("g", GroupSpec("h", "latest"))
    await declare(settings, declared)
    await publish(settings, declared.name, 3 * PARTITIONS)
    async with join_group(settings, declared.name, "g") as consumer, join_group(settings, declared.name, "undeclared"):
        await consumer.commit(dict.fromkeys(consumer.assignment(), 2))
        findings = await declare(settings, spec("g", GroupSpec("h", "latest"), "undeclared", topic=declared.name))
        assert findings == []
        assert await offsets(settings, declared.name, "undeclared") == {}
    await declare(settings, declared)

    assert await offsets(settings, declared.name, "g") == dict.fromkeys(range(PARTITIONS), 2)
    assert await offsets(settings, declared.name, "h") == dict.fromkeys(range(PARTITIONS), 0)


async def test_a_group_with_expired_offsets_restarts_at_its_initial_offsets(
    settings: KafkaSettings,
) -> None:
    """P3 C9: restarting at the latest offset would skip pending messages."""
    declared = spec()
    await declare(settings, declared)
    async with open_admin(settings) as admin:
        first = (1,) * PARTITIONS
        await GroupTable(admin, settings).add([DeclaredGroup(declared.name, "g", first, timedelta(days=7))])
    await publish(settings, declared.name, 30 * PARTITIONS)  # enough to reach every partition

    await declare(settings, spec(GroupSpec("g", "latest"), topic=declared.name))

    assert await offsets(settings, declared.name, "g") == dict.fromkeys(range(PARTITIONS), 1)


@pytest.mark.soak
async def test_the_offsets_of_an_inactive_group_outlast_kafkas_offset_retention(tmp_path: Path) -> None:
    """I1: otherwise a monthly job would repeat its effects, because its inbox rows have expired by then."""
    KafkaCluster.prepare(tmp_path)
    for file in tmp_path.glob("*/server.properties"):
        file.write_text(f"{file.read_text()}\noffsets.retention.minutes=1\noffsets.retention.check.interval.ms=1000\n")
    cluster = KafkaCluster.of(tmp_path)
    await anyio.to_thread.run_sync(cluster.start)
    try:
        settings = read_settings(cluster.url, {"partitions": PARTITIONS})
        declared = spec("g")
        await declare(settings, declared)
        await publish(settings, declared.name, 30)
        part = TopicPartition(declared.name, 0)
        handled = 0
        async with KafkaBackend(cluster.url).subscription(declared.name, "g", lease=timedelta(seconds=30)) as worker:
            while handled < 30:
                deliveries = await worker.receive(30, max_bytes=10**6, wait=timedelta(seconds=5))
                await worker.settle([Ack(delivery) for delivery in deliveries])
                handled += len(deliveries)
        reached = await offsets(settings, declared.name, "g")
        other = AIOKafkaConsumer(bootstrap_servers=cluster.addresses, group_id=f"other@{declared.name}")
        await other.start()
        other.assign([part])
        await other.commit({part: 0})
        await other.stop()

        await eventually(lambda: has_no_offsets(settings, declared.name, "other"), 200)
        assert sum(reached.values()) == 30
        assert await offsets(settings, declared.name, "g") == reached
    finally:
        await anyio.to_thread.run_sync(cluster.stop)


@pytest.mark.parametrize("by", ["declaring", "an administrator"])
@pytest.mark.full
async def test_groups_of_a_recreated_topic_start_at_its_first_message(settings: KafkaSettings, by: str) -> None:
    """C9: their initial offsets refer to the deleted log."""
    declared = spec("g")
    await declare(settings, declared)
    await publish(settings, declared.name, 30)
    declared = spec("g", GroupSpec("late", "latest"), topic=declared.name)
    await declare(settings, declared)
    async with open_admin(settings) as admin:
        await delete_topic(admin, declared.name)
        await eventually(lambda: has_no_offsets(settings, declared.name, "late"))
        if by == "an administrator":
            await admin.create(NewTopic(declared.name, PARTITIONS, settings.replication_factor))
            await admin.wait_for_leaders(declared.name)

    await declare(settings, declared)

    assert await offsets(settings, declared.name, "late") == dict.fromkeys(range(PARTITIONS), 0)
    assert await offsets(settings, declared.name, "g") == dict.fromkeys(range(PARTITIONS), 0)


@pytest.mark.full
async def test_retention_is_raised_and_not_lowered(settings: KafkaSettings) -> None:
    """S1"""
    declared = spec("g", retention=timedelta(hours=2))
    await declare(settings, declared)

    longer = await declare(settings, spec("g", topic=declared.name, retention=timedelta(hours=3)))
    shorter = await declare(settings, spec("g", "h", topic=declared.name, retention=timedelta(hours=1)))

    assert longer == []
    assert [(finding.setting, finding.found, finding.severity) for finding in shorter] == [
        ("retention", "3 hours", Severity.NOTE)
    ]


@pytest.mark.full
async def test_an_open_publisher_sees_newly_declared_topics_and_groups(
    settings: KafkaSettings,
) -> None:
    """P3 C9"""
    declared = spec("g")
    async with open_publisher(settings) as publisher:
        seen = []
        for topics in ((), (spec(topic=declared.name),), (declared,)):
            await declare(settings, *topics)
            sent = [message(declared.name, "m"), message(declared.name, "n", only_group="g")]
            seen += [
                type(outcome) for outcome in await publisher.send(sent, deadline=time.monotonic() + TIMEOUT_SECONDS)
            ]

    assert seen == [Rejection] * 4 + [Confirmation] * 2


@pytest.mark.full
async def test_declaring_and_dead_lettering_work_with_a_clock_that_is_ahead(
    settings: KafkaSettings, monkeypatch: pytest.MonkeyPatch
) -> None:
    """C5: Kafka refuses records from more than an hour ahead (message.timestamp.after.max.ms)."""
    production = time.time
    monkeypatch.setattr("time.time", lambda: production() + 7200)
    declared = spec("g")
    assert await declare(settings, declared) == []
    dead = DeadLetterRecord(message(declared.name, "x"), "g", "h", "why", "", 1, datetime.now(UTC), "0/0")
    async with open_dead_letters(settings) as dead_letters:
        (outcome,) = await dead_letters.add([dead], deadline=time.monotonic() + TIMEOUT_SECONDS)
        assert isinstance(outcome, Confirmation)
        assert await dead_letters.remove([dead]) == 1


async def test_an_unreachable_cluster_raises_broker_unavailable() -> None:
    unreachable = read_settings(f"kafka://{CLOSED_ADDRESS}", {"request_timeout_seconds": 1})
    with pytest.raises(BrokerUnavailable, match=CLOSED_ADDRESS):
        await declare(unreachable, spec("g"))


@pytest.mark.usefixtures("kafka_connections_closed")
async def test_a_coordinator_error_is_not_mistaken_for_missing_offsets(
    settings: KafkaSettings,
) -> None:
    """C9: aiokafka's own method treats a response with a top-level error as empty."""
    loading = OffsetFetchResponse_v3(0, [], 14)
    moved = OffsetFetchResponse_v3(0, [("t", [(0, -1, "", 16)])], 0)
    successful = OffsetFetchResponse_v3(0, [("t", [(0, 7, "", 0), (1, -1, "", 0)])], 0)
    responses = [loading, moved, successful]

    class Client:
        async def find_coordinator(self, group: str) -> int:
            return 1

    async def send(request: object, node: int) -> object:
        return responses.pop(0)

    async with open_admin(settings) as admin:
        with pytest.MonkeyPatch.context() as patch:  # closing needs the real client
            patch.setattr(admin, "_client", Client())
            patch.setattr(admin, "_send", send)
            assert await admin.committed("g@t", "t", [0, 1]) == {0: 7}
    assert responses == []
