"""Trimming never deletes a record that a declared group has not finished (C9)."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from datetime import timedelta

import anyio
import pytest
from aiokafka import AIOKafkaProducer, TopicPartition
from aiokafka.partitioner import murmur2

from reliamq.spi import Confirmation
from reliamq_kafka.catalog.groups import DeclaredGroup, GroupTable
from reliamq_kafka.publisher import open_publisher
from reliamq_kafka.settings import KafkaSettings
from reliamq_kafka.storage.retention import trim_topic
from reliamq_kafka.wire.admin import group_id, open_admin
from reliamq_kafka.wire.consumers import open_consumer
from tests.backends.kafka.conftest import PARTITIONS, create_topic, log_of, message
from tests.support.timeouts import TIMEOUT_SECONDS

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("kafka")]

SHORT_RETENTION = timedelta(seconds=0.1)


def partition_of(key: str) -> int:
    return int(murmur2(key.encode()) & 0x7FFFFFFF) % PARTITIONS


KEYS = [next(key for key in map(str, range(1_000)) if partition_of(key) == number) for number in range(PARTITIONS)]
"""A key for each partition."""


async def declare(settings: KafkaSettings, topic: str, *groups: str, retention: timedelta = SHORT_RETENTION) -> None:
    """Add groups to the group table, and register the topic as managed by reliamq."""
    async with open_admin(settings) as admin:
        entries = [DeclaredGroup(topic, group, (0,) * PARTITIONS, retention) for group in groups]
        await GroupTable(admin, settings).add(entries, managed_topic=topic)


async def commit(settings: KafkaSettings, topic: str, group: str, offsets: Sequence[int]) -> None:
    """Commit an offset for each partition."""
    async with open_consumer(settings, group_id(topic, group)) as consumer:
        parts = [TopicPartition(topic, number) for number in range(PARTITIONS)]
        consumer.assign(parts)
        await consumer.commit(dict(zip(parts, offsets, strict=True)))


async def publish(settings: KafkaSettings, topic: str, count: int) -> None:
    """Publish `count` messages to each partition."""
    async with open_publisher(settings) as publisher:
        sent = [message(topic, str(number), key) for number in range(count) for key in KEYS]
        outcomes = await publisher.send(sent, deadline=time.monotonic() + TIMEOUT_SECONDS)
    assert {type(outcome) for outcome in outcomes} == {Confirmation}


async def trim(settings: KafkaSettings, topic: str) -> Mapping[int, int]:
    await anyio.sleep(0.2)  # longer than the retention
    async with open_admin(settings) as admin:
        return await trim_topic(admin, settings, topic)


async def first_offsets(settings: KafkaSettings, topic: str) -> list[int]:
    """Return the first remaining offset of each partition, or -1 if it is empty."""
    return [partition[0].offset if partition else -1 for partition in await log_of(settings, topic)]


async def test_only_records_that_every_group_has_finished_are_deleted(settings: KafkaSettings, topic: str) -> None:
    await declare(settings, topic, "g", "slow")
    await publish(settings, topic, 5)
    await commit(settings, topic, "g", [5, 4, 5])
    await commit(settings, topic, "slow", [2, 5, 0])

    assert await trim(settings, topic) == {0: 2, 1: 4}
    assert await first_offsets(settings, topic) == [2, 4, 0]
    assert await trim(settings, topic) == {}

    await commit(settings, topic, "g", [5, 5, 5])
    await commit(settings, topic, "slow", [5, 5, 5])
    assert await trim(settings, topic) == {0: 3, 1: 1, 2: 5}
    assert await first_offsets(settings, topic) == [-1, -1, -1]


@pytest.mark.full
async def test_a_group_with_expired_offsets_prevents_trimming(settings: KafkaSettings, topic: str) -> None:
    await declare(settings, topic, "g", "forgotten")
    await publish(settings, topic, 2)
    await commit(settings, topic, "g", [2, 2, 2])

    assert await trim(settings, topic) == {}
    assert await first_offsets(settings, topic) == [0, 0, 0]


@pytest.mark.full
async def test_finished_records_are_kept_for_the_longest_declared_retention(
    settings: KafkaSettings, topic: str
) -> None:
    await declare(settings, topic, "h", retention=timedelta(hours=1))
    await declare(settings, topic, "g", retention=SHORT_RETENTION)  # does not shorten the retention
    await publish(settings, topic, 2)
    for group in ("g", "h"):
        await commit(settings, topic, group, [2, 2, 2])

    assert await trim(settings, topic) == {}
    assert await first_offsets(settings, topic) == [0, 0, 0]


@pytest.mark.full
async def test_only_records_older_than_the_retention_are_deleted(settings: KafkaSettings, topic: str) -> None:
    await declare(settings, topic, "g", retention=timedelta(hours=1))
    two_hours_ago = int((time.time() - 7200) * 1000)
    async with AIOKafkaProducer(bootstrap_servers=list(settings.servers)) as producer:
        for number in range(PARTITIONS):
            for _ in range(2):
                await producer.send_and_wait(topic, b"old", partition=number, timestamp_ms=two_hours_ago)
    await publish(settings, topic, 2)
    await commit(settings, topic, "g", [4, 4, 4])

    assert await trim(settings, topic) == {0: 2, 1: 2, 2: 2}
    assert await first_offsets(settings, topic) == [2, 2, 2]


RELEASED = {
    "cleanup.policy": "delete",
    "retention.ms": "-1",
    "retention.bytes": "-1",
    "message.timestamp.type": "LogAppendTime",
    "max.message.bytes": "1100000",
    "min.insync.replicas": "2",
    "unclean.leader.election.enable": "false",
}
"""The configs of topics from the first release, which did not register its topics as managed."""


@pytest.mark.parametrize(("changed", "removed"), [({}, {0: 2, 1: 2, 2: 2}), ({"segment.ms": "3600000"}, {})])
@pytest.mark.full
async def test_an_unregistered_topic_is_trimmed_only_if_it_has_the_configs_of_the_first_release(
    settings: KafkaSettings, changed: dict[str, str], removed: dict[int, int]
) -> None:
    topic = await create_topic(settings, "g", each_on_one_broker=False, **RELEASED, **changed)
    async with open_admin(settings) as admin:
        await GroupTable(admin, settings).add([DeclaredGroup(topic, "g", (0,) * PARTITIONS, SHORT_RETENTION)])
    await publish(settings, topic, 2)
    await commit(settings, topic, "g", [2, 2, 2])

    assert await trim(settings, topic) == removed


@pytest.mark.full
async def test_trimming_tolerates_concurrent_calls_missing_topics_and_topics_without_groups(
    settings: KafkaSettings, topic: str
) -> None:
    without_groups = await create_topic(settings, group=None)
    await declare(settings, topic, "g")
    await publish(settings, topic, 4)
    await commit(settings, topic, "g", [3, 3, 3])

    async with anyio.create_task_group() as tasks:
        for name in (topic, topic, topic, without_groups, "no-such-topic"):
            tasks.start_soon(trim, settings, name)

    assert await first_offsets(settings, topic) == [3, 3, 3]
