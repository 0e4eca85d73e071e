"""Partitions per topic, and adding partitions to a Kafka topic (S9)."""

from __future__ import annotations

import logging
import time
from collections.abc import Sequence
from datetime import timedelta

import pytest

from reliamq.spi import (
    Ack,
    ConfigurationError,
    Confirmation,
    Delivery,
    Durability,
    GroupSpec,
    NotPermitted,
    Retry,
    Severity,
    Subscription,
    TopicSpec,
)
from reliamq_kafka.audit.topics import compare_partitions
from reliamq_kafka.backend import KafkaBackend
from reliamq_kafka.settings import KafkaSettings, read_settings
from reliamq_kafka.wire.admin import group_id, open_admin
from reliamq_kafka.wire.partition_queue import AddressedRecord, PendingRecord, RecordWriter
from tests.backends.kafka.conftest import delete_topic, message, wait_for_partitions
from tests.backends.kafka.test_permissions import STARTUP, grant_only
from tests.support.servers.kafka import KafkaCluster
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("kafka")]

TOPIC = "orders"
LEASE = timedelta(seconds=TIMEOUT_SECONDS)
KEYS = 40


@pytest.fixture
def backend(kafka: KafkaCluster) -> KafkaBackend:
    return KafkaBackend(kafka.url, {**kafka.options, "request_timeout_seconds": 30})


def spec(partitions: int | None, *groups: GroupSpec) -> TopicSpec:
    return TopicSpec(TOPIC, groups, Durability.DEVELOPMENT, partitions=partitions)


async def declare(backend: KafkaBackend, partitions: int, *groups: GroupSpec) -> None:
    async with backend.storage() as storage:
        await storage.declare([spec(partitions, *groups)])


async def publish(backend: KafkaBackend, count: int) -> None:
    async with backend.publisher() as publisher:
        messages = [message(TOPIC, "body", f"{number}") for number in range(count)]
        outcomes = await publisher.send(messages, deadline=time.monotonic() + TIMEOUT_SECONDS)
    assert all(isinstance(outcome, Confirmation) for outcome in outcomes)


async def receive(count: int, *consumers: Subscription) -> Sequence[Delivery]:
    """Acknowledge this many messages, and return them."""
    received: list[Delivery] = []

    async def has_enough() -> bool:
        for consumer in consumers:
            deliveries = await consumer.receive(count, max_bytes=1 << 20, wait=timedelta(seconds=0.1))
            await consumer.settle([Ack(delivery) for delivery in deliveries])
            received.extend(deliveries)
        return len(received) >= count

    await eventually(has_enough)
    return received


@pytest.mark.parametrize(
    ("options", "partitions", "fix"),
    [
        ({}, None, None),
        ({}, 1, None),
        ({}, 2, "Declare the topic with partitions=8."),
        ({}, 9, "Run: reliamq repartition MODULE:APP orders --partitions 9"),
        ({"partitions": 4}, None, "Declare the topic with partitions=8."),
        ({"partitions": 12}, 8, None),
        ({"partitions": 12}, None, "Run: reliamq repartition MODULE:APP orders --partitions 12"),
    ],
)
def test_only_a_chosen_number_of_partitions_is_compared(
    options: dict[str, int], partitions: int | None, fix: str | None
) -> None:
    findings = compare_partitions(read_settings("kafka://b1", options), spec(partitions), 8)
    assert [(finding.severity, finding.fix) for finding in findings] == ([] if fix is None else [(Severity.NOTE, fix)])


async def test_declaring_and_the_audit_report_too_few_partitions(backend: KafkaBackend) -> None:
    await declare(backend, 2)
    async with backend.storage() as storage:
        for findings in (await storage.declare([spec(3)]), await storage.audit([spec(3)])):
            assert [(found.found, found.required) for found in findings if found.setting == "partitions"] == [
                ("2", "3")
            ]

        with pytest.raises(ConfigurationError, match="1 to 10000"):
            await storage.declare([spec(10_001)])


async def test_an_idle_group_gets_offsets_and_an_open_producer_finds_the_new_partitions(backend: KafkaBackend) -> None:
    await declare(backend, 1, GroupSpec("g", "latest"))
    writer = RecordWriter(backend.settings)

    async def write_to(partition: int) -> None:
        record = AddressedRecord(TOPIC, partition, PendingRecord("id", b"key", b"value", []))
        (outcome,) = await writer.send([record], deadline=time.monotonic() + TIMEOUT_SECONDS)
        assert isinstance(outcome, Confirmation)

    try:
        await write_to(0)
        await backend.add_partitions(TOPIC, 2)
        await write_to(1)
    finally:
        await writer.aclose()

    async with open_admin(backend.settings) as admin:
        assert await admin.committed(group_id(TOPIC, "g"), TOPIC, [0, 1]) == {0: 0, 1: 0}


@pytest.mark.full
async def test_old_and_new_subscriptions_share_the_new_partitions_without_an_error(
    backend: KafkaBackend, caplog: pytest.LogCaptureFixture
) -> None:
    await declare(backend, 2, GroupSpec("g", "latest"))
    await publish(backend, 1)

    async with backend.subscription(TOPIC, "g", lease=LEASE) as old:
        (delayed,) = await old.receive(1, max_bytes=1 << 20, wait=LEASE)
        await old.settle([Retry(delayed, timedelta(seconds=31), keep_order=False)])

        await backend.add_partitions(TOPIC, 6)
        await publish(backend, KEYS)
        async with backend.subscription(TOPIC, "g", lease=LEASE) as new:
            deliveries = await receive(KEYS + 1, old, new)

    assert delayed.message.id in {delivery.message.id for delivery in deliveries}
    assert len({delivery.position.partition("/")[0] for delivery in deliveries}) == 6
    assert not [record for record in caplog.records if record.levelno >= logging.ERROR]


@pytest.mark.full
async def test_a_deleted_topic_is_restored_with_the_new_number(kafka: KafkaCluster, backend: KafkaBackend) -> None:
    await declare(backend, 1, GroupSpec("g"))

    async with backend.publisher(), open_admin(backend.settings) as admin:
        await KafkaBackend(kafka.url, kafka.options).add_partitions(TOPIC, 3)
        await eventually(lambda: backend._declarations.topics[TOPIC].partitions == 3)

        await delete_topic(admin, TOPIC)
        await wait_for_partitions(admin, TOPIC, 3)


@pytest.mark.full
async def test_adding_partitions_needs_only_alter(
    backend: KafkaBackend, settings: KafkaSettings, restricted_url: str
) -> None:
    await declare(backend, 1, GroupSpec("g"))
    restricted = KafkaBackend(restricted_url)

    await grant_only(settings, STARTUP, TOPIC)
    with pytest.raises(NotPermitted, match="Describe on topic 'orders'"):
        await restricted.count_partitions([TOPIC])

    await grant_only(settings, [*STARTUP, ("Write", "topic TOPIC")], TOPIC)
    with pytest.raises(NotPermitted, match="Alter on topic 'orders'"):
        await restricted.add_partitions(TOPIC, 2, dry_run=True)

    await grant_only(settings, [*STARTUP, ("Alter", "topic TOPIC")], TOPIC)
    await restricted.add_partitions(TOPIC, 2)
    assert await restricted.count_partitions([TOPIC]) == {TOPIC: 2}
