"""Settings, topics and helpers for the tests of the Kafka backend."""

from __future__ import annotations

import time
import uuid
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from typing import Any
from urllib.parse import quote

import pytest
from aiokafka import AIOKafkaConsumer, TopicPartition
from aiokafka.admin import NewTopic
from aiokafka.protocol.metadata import MetadataRequest

from reliamq.parts.attempts import Attempts
from reliamq.spi import DeadLetterRecord, Durability, Finding, GroupSpec, Message, TopicSpec
from reliamq_kafka.backend import KafkaBackend
from reliamq_kafka.catalog.groups import DeclaredGroup, GroupTable
from reliamq_kafka.catalog.internal_topics import (
    CHECKPOINTS_TOPIC,
    DEAD_LETTERS_TOPIC,
    DELAYS_TOPIC,
    GROUPS_TOPIC,
    METADATA_TOPIC,
)
from reliamq_kafka.delays.queue import DelayedRetry, open_delay_queue
from reliamq_kafka.settings import KafkaSettings, read_settings
from reliamq_kafka.wire.admin import Admin, group_id, open_admin
from reliamq_kafka.wire.consumers import open_consumer
from reliamq_kafka.wire.records import record_of
from tests.support.broker_app import Broker
from tests.support.brokers import on_kafka
from tests.support.servers.kafka import PASSWORD, RESTRICTED, KafkaCluster
from tests.support.servers.proxy import Proxy
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually

PARTITIONS = 3
INTERNAL_TOPICS = (GROUPS_TOPIC, DEAD_LETTERS_TOPIC, DELAYS_TOPIC, CHECKPOINTS_TOPIC, METADATA_TOPIC)


@pytest.fixture
def settings(kafka: KafkaCluster, request: pytest.FixtureRequest) -> KafkaSettings:
    timeout = 5 if "breakable_kafka" in request.fixturenames else 30
    return read_settings(kafka.url, {**kafka.options, "request_timeout_seconds": timeout})


@pytest.fixture
def broker(kafka: KafkaCluster) -> Broker:
    return on_kafka(kafka).with_long_timeouts()


@pytest.fixture
def proxies(kafka: KafkaCluster) -> Iterator[Sequence[Proxy]]:
    """A proxy for each broker, on the ports of `kafka.proxied_url`."""
    with ExitStack() as stack:
        yield [stack.enter_context(Proxy(ports.proxied, ports.behind)) for ports in kafka.ports]


@pytest.fixture
def restricted_url(kafka: KafkaCluster) -> str:
    """The URL for a user who has only the ACLs that the test grants."""
    user = f"{RESTRICTED}:{quote(PASSWORD, safe='')}"
    authority = quote(str(kafka.certificate_authority), safe="")
    return f"kafkas://{user}@{','.join(kafka.secure_addresses)}?mechanism=PLAIN&partitions=3&ca_file={authority}"


async def create_topic(
    settings: KafkaSettings, group: str | None = "g", *, each_on_one_broker: bool = False, **configs: str
) -> str:
    """Create a topic, and declare a group at its first offsets.

    With `each_on_one_broker`, the only replica of partition 0 is on broker 1, and so on.
    """
    topic = f"test-{uuid.uuid4()}"
    new = NewTopic(topic, PARTITIONS, settings.replication_factor, topic_configs=configs)
    if each_on_one_broker:
        new = NewTopic(topic, -1, -1, {number: [number + 1] for number in range(PARTITIONS)}, configs)
    async with open_admin(settings) as admin:
        await admin.create(new)
        await admin.wait_for_leaders(topic)
        groups = GroupTable(admin, settings)
        await groups.create()  # readers wait several seconds for a missing table
        if group is not None:
            await groups.add([DeclaredGroup(topic, group, (0,) * PARTITIONS, timedelta(days=7))])
    if group is not None:
        async with open_consumer(settings, group_id(topic, group)) as consumer:
            parts = [TopicPartition(topic, number) for number in range(PARTITIONS)]
            consumer.assign(parts)
            await consumer.commit(dict.fromkeys(parts, 0))
    return topic


@pytest.fixture
async def topic(settings: KafkaSettings) -> str:
    return await create_topic(settings)


def message(topic: str, text: str, key: str | None = "k", **fields: Any) -> Message:
    values: dict[str, Any] = {"id": str(uuid.uuid4()), "type": "Order", "source": "tests", "time": datetime.now(UTC)}
    return Message(topic, text.encode(), key=None if key is None else key.encode(), **{**values, **fields})


async def log_of(settings: KafkaSettings, topic: str) -> list[list[Any]]:
    """Return the records of each partition."""
    consumer = AIOKafkaConsumer(bootstrap_servers=list(settings.servers), fetch_max_wait_ms=20)
    await consumer.start()
    try:
        parts = [TopicPartition(topic, number) for number in range(PARTITIONS)]
        consumer.assign(parts)
        await consumer.seek_to_beginning()
        ends = await consumer.end_offsets(parts)
        log: dict[TopicPartition, list[Any]] = {part: [] for part in parts}
        while any([await consumer.position(part) < ends[part] for part in parts]):
            for part, records in (await consumer.getmany(timeout_ms=500)).items():
                log[part] += records
        return list(log.values())
    finally:
        await consumer.stop()


async def wait_for_records(settings: KafkaSettings, topic: str, count: int) -> None:
    """Wait until at least `count` records have been written to a topic."""
    async with open_admin(settings) as admin:

        async def has_enough() -> bool:
            return sum(log.end for log in await admin.logs(topic)) >= count

        await eventually(has_enough)


async def wait_for_commit(settings: KafkaSettings, topic: str, offset: int) -> None:
    """Wait until the group `g` has committed at least this offset on partition 0."""
    async with open_admin(settings) as admin:

        async def is_committed() -> bool:
            return (await admin.committed(group_id(topic, "g"), topic, [0]))[0] >= offset

        await eventually(is_committed)


async def wait_for_partitions(admin: Admin, topic: str, count: int) -> None:
    """Wait until every broker reports this number of partitions, which is 0 for a missing topic."""

    async def count_on(broker: int) -> int:
        response = await admin._send(MetadataRequest([topic], allow_auto_topic_creation=False), broker)
        return len(response.to_object()["topics"][0]["partitions"])

    async def all_agree() -> bool:
        return {await count_on(broker.number) for broker in await admin.brokers()} == {count}

    await eventually(all_agree)


async def delete_topic(admin: Admin, topic: str) -> None:
    await admin._client.delete_topics([topic])
    await wait_for_partitions(admin, topic, 0)


def without_single_node_findings(settings: KafkaSettings, findings: Sequence[Finding]) -> list[Finding]:
    """On a single node, omit the findings about replication, which every topic has there."""
    expected = ("replicas", "min.insync.replicas") if settings.replication_factor == 1 else ()
    return [finding for finding in findings if finding.setting not in expected]


async def write_to_every_topic(backend: KafkaBackend, topic: str) -> None:
    """Declare a topic with a group, and store a message, a dead letter, a delayed retry, a checkpoint and metadata."""
    sent = message(topic, "body")
    dead_letter = DeadLetterRecord(sent, "g", "handler", "reason", "", 1, datetime.now(UTC), "0/0")
    retry = DelayedRetry(topic, "g", record_of(sent), Attempts(failures=1), timedelta(hours=1))
    deadline = time.monotonic() + TIMEOUT_SECONDS

    async with backend.storage() as storage:
        await storage.declare([TopicSpec(topic, (GroupSpec("g"),), Durability.DEVELOPMENT)])
    async with backend.publisher() as publisher:
        await publisher.send([sent], deadline=deadline)
    async with backend.dead_letters() as dead_letters:
        await dead_letters.add([dead_letter], deadline=deadline)
    async with open_delay_queue(backend.settings) as delays:
        await delays.postpone([retry], deadline=deadline)
    async with backend.checkpoints() as checkpoints:
        await checkpoints.write([(topic, "g")], 1000)
    async with backend.metadata() as metadata:
        await metadata.write(topic, b"value", revision=0)
