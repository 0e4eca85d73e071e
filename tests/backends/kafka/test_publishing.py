"""Publishing to a real cluster, also while it fails (P1 to P6)."""

from __future__ import annotations

import asyncio
import time
import uuid
from dataclasses import replace
from datetime import timedelta
from operator import attrgetter
from typing import Any
from zlib import crc32

import pytest
from aiokafka import TopicPartition
from aiokafka.admin import NewTopic
from aiokafka.conn import AIOKafkaConnection
from aiokafka.producer.message_accumulator import BatchBuilder
from aiokafka.protocol.metadata import MetadataRequest
from aiokafka.protocol.produce import ProduceRequest
from aiokafka.record.default_records import DefaultRecordBatch

from reliamq.spi import BrokerUnavailable, Confirmation, InDoubt, Message, Rejection, RejectionReason
from reliamq_kafka.backend import KafkaBackend
from reliamq_kafka.catalog.internal_topics import METADATA_TOPIC
from reliamq_kafka.publisher import open_publisher
from reliamq_kafka.settings import KafkaSettings
from reliamq_kafka.wire.admin import open_admin
from reliamq_kafka.wire.partition_queue import MAX_BATCH_BYTES
from reliamq_kafka.wire.private.producer import Batch
from reliamq_kafka.wire.producers import ProducerManager, open_producers
from reliamq_kafka.wire.records import message_of
from tests.backends.kafka.conftest import (
    INTERNAL_TOPICS,
    PARTITIONS,
    create_topic,
    log_of,
    message,
    wait_for_records,
    write_to_every_topic,
)
from tests.support.servers.kafka import KafkaCluster
from tests.support.timeouts import TIMEOUT_SECONDS

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("kafka")]


def batch_of(count: int) -> Batch:
    batch = Batch(MAX_BATCH_BYTES, 0)
    for _ in range(count):
        assert batch.put(int(time.time() * 1000), b"k", b"body", [])
    return batch


def deadline_after(seconds: float = TIMEOUT_SECONDS) -> float:
    return time.monotonic() + seconds


async def test_every_write_is_idempotent_and_waits_for_all_in_sync_replicas(
    kafka: KafkaCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """P1 P5: this inspects the requests, because a single node behaves the same with `acks=1`."""
    writes = set()
    send = AIOKafkaConnection.send

    def record_write(connection: AIOKafkaConnection, request: Any, *arguments: Any, **options: Any) -> Any:
        if isinstance(request, ProduceRequest):
            for name, partitions in request._topics:
                for _, data in partitions:
                    batch = DefaultRecordBatch(bytes(data))
                    is_idempotent = batch.producer_id >= 0 and batch.base_sequence >= 0
                    writes.add((name, request.required_acks, is_idempotent))
        return send(connection, request, *arguments, **options)

    monkeypatch.setattr(AIOKafkaConnection, "send", record_write)

    await write_to_every_topic(KafkaBackend(kafka.url, kafka.options), "orders")

    all_replicas = -1
    never_retried = METADATA_TOPIC
    assert writes == {(name, all_replicas, name != never_retried) for name in ("orders", *INTERNAL_TOPICS)}


async def test_the_crc32_partitioner_chooses_the_partition(settings: KafkaSettings, topic: str) -> None:
    """C3: all producers of a topic must use the same partitioner."""
    keys = [f"key {number}" for number in range(12)]
    async with open_publisher(settings.model_copy(update={"partitioner": "crc32"})) as publisher:
        outcomes = await publisher.send([message(topic, "x", key) for key in keys], deadline=deadline_after())
    stored = [
        outcome.position.partition("/")[0]
        for outcome in outcomes
        if isinstance(outcome, Confirmation) and outcome.position
    ]
    assert stored == [str(crc32(key.encode()) % PARTITIONS) for key in keys]


async def test_confirmed_messages_are_in_the_log_with_all_their_attributes(settings: KafkaSettings, topic: str) -> None:
    """P1 P2 P4"""
    headers = {"plain": "ü", "ce_id": "not the id", "content-type": "x", "reliamq_x": "y"}
    sent = [message(topic, f"m{number}", key, headers=headers, sequence=number) for number, key in enumerate(["a", ""])]
    sent.append(message(topic, "without a key", None))
    async with open_publisher(settings) as publisher:
        outcomes = await publisher.send(sent, deadline=deadline_after())

    assert [type(outcome) for outcome in outcomes] == [Confirmation] * 3
    stored = [
        message_of(topic, record.key, record.value, record.headers)
        for partition in await log_of(settings, topic)
        for record in partition
    ]
    assert sorted(stored, key=attrgetter("body")) == sorted(sent, key=attrgetter("body"))


async def test_a_message_that_no_group_would_receive_is_unroutable(settings: KafkaSettings, topic: str) -> None:
    """P3"""
    without_groups = await create_topic(settings, group=None)
    async with open_publisher(settings) as publisher:
        outcomes = await publisher.send(
            [
                message("no-such-topic", "a"),
                message(without_groups, "b"),
                message(topic, "c", only_group="undeclared"),
                message(topic, "d", only_group="g"),
            ],
            deadline=deadline_after(),
        )

    assert [getattr(outcome, "reason", None) for outcome in outcomes] == [RejectionReason.UNROUTABLE] * 3 + [None]


async def test_sequence_numbers_wrap_around_at_the_int32_limit(settings: KafkaSettings, topic: str) -> None:
    async with open_producers(settings) as producers:
        numbers = producers._producer._txn_manager._sequence_numbers
        numbers[TopicPartition(topic, 0)] = 2**31 - 3
        assert [await producers.deliver(batch_of(2), topic, 0) for _ in range(4)] == [0, 2, 4, 6]
        assert (producers.generation, numbers[TopicPartition(topic, 0)]) == (0, 5)


@pytest.mark.soak
async def test_a_stalled_partition_does_not_use_up_the_in_flight_limit_of_its_broker(
    breakable_kafka: KafkaCluster, settings: KafkaSettings, monkeypatch: pytest.MonkeyPatch
) -> None:
    """P6"""
    monkeypatch.setattr("reliamq_kafka.wire.producers.MAX_IN_FLIGHT_BYTES", 100_000)
    topics = [f"test-{uuid.uuid4()}" for _ in range(2)]
    async with open_admin(settings) as admin, open_producers(settings) as producers:
        for topic, min_in_sync in zip(topics, "32", strict=True):
            await admin.create(NewTopic(topic, -1, -1, {0: [1, 2, 3]}, {"min.insync.replicas": min_in_sync}))
            await admin.wait_for_leaders(topic)
        breakable_kafka.brokers[2].kill()
        stuck, healthy = (Batch(MAX_BATCH_BYTES, 0) for _ in topics)
        assert all(batch.put(0, b"k", b"x" * 80_000, []) for batch in (stuck, healthy))
        waiting = asyncio.create_task(producers.deliver(stuck, topics[0], 0))
        await asyncio.sleep(1)

        async with asyncio.timeout(TIMEOUT_SECONDS):
            assert await producers.deliver(healthy, topics[1], 0) == 0
        assert not waiting.done()
        await asyncio.to_thread(breakable_kafka.start)
        async with asyncio.timeout(TIMEOUT_SECONDS):
            assert await waiting == 0


@pytest.mark.soak
async def test_batches_that_together_exceed_the_request_limit_are_stored(settings: KafkaSettings) -> None:
    """P6: aiokafka sends all batches for a broker in one request, and the broker disconnects above 100 MiB."""
    topic = f"test-{uuid.uuid4()}"
    body = b"x" * 15_000_000
    replicas = {number: [1] for number in range(10)}
    async with open_admin(settings) as admin, open_producers(settings) as producers:
        await admin.create(NewTopic(topic, -1, -1, replicas, {"max.message.bytes": "16000000"}))
        await admin.wait_for_leaders(topic)
        batches = {number: Batch(16_000_000, 0) for number in replicas}
        assert all(batch.put(0, b"k", body, []) for batch in batches.values())

        sending = [producers.deliver(batch, topic, number) for number, batch in batches.items()]
        async with asyncio.timeout(100):
            assert await asyncio.gather(*sending) == [0] * 10


@pytest.mark.full
async def test_metadata_requests_do_not_auto_create_topics(
    kafka: KafkaCluster, topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """P3: with auto.create.topics.enable, a broker would recreate a deleted topic with one replica."""
    requests = list[MetadataRequest]()
    send = AIOKafkaConnection.send

    def record_request(connection: AIOKafkaConnection, request: Any, *rest: Any, **options: Any) -> Any:
        requests.extend([request] if isinstance(request, MetadataRequest) and request._topics else [])
        return send(connection, request, *rest, **options)

    monkeypatch.setattr(AIOKafkaConnection, "send", record_request)
    backend = KafkaBackend(kafka.url, kafka.options)
    async with backend.publisher() as publisher:
        (outcome,) = await publisher.send([message(topic, "m")], deadline=deadline_after())
    assert isinstance(outcome, Confirmation)
    async with backend.subscription(topic, "g", lease=timedelta(seconds=30)) as subscription:
        assert await subscription.receive(1, max_bytes=1000, wait=timedelta(seconds=TIMEOUT_SECONDS))

    assert len(requests) >= 2
    assert all(request._allow_auto_topic_creation is False for request in requests)


@pytest.mark.full
async def test_an_oversized_and_an_invalid_message_do_not_stop_ten_thousand_others(settings: KafkaSettings) -> None:
    """P2 P6: a rejected batch leaves a gap in the partition's sequence numbers, which must not affect callers."""
    topic = await create_topic(settings, **{"cleanup.policy": "compact", "max.message.bytes": "200000"})
    messages = [message(topic, f"{number:05}", f"key {number}") for number in range(10_000)]
    messages[4_000] = message(topic, "x" * 300_000, "key 4000")
    messages[6_000] = message(topic, "invalid: without a key on a compacted topic", None)
    async with open_publisher(settings) as publisher:
        outcomes = [
            outcome
            for start in range(0, 10_000, 500)
            for outcome in await publisher.send(messages[start : start + 500], deadline=deadline_after())
        ]

    refused = {index: outcome.reason for index, outcome in enumerate(outcomes) if isinstance(outcome, Rejection)}
    assert refused == {4_000: RejectionReason.TOO_LARGE, 6_000: RejectionReason.INVALID}
    assert sum(isinstance(outcome, Confirmation) for outcome in outcomes) == 9_998
    bodies = [record.value for partition in await log_of(settings, topic) for record in partition]
    assert len(bodies) == len(set(bodies)) == 9_998
    for partition in await log_of(settings, topic):
        assert partition == sorted(partition, key=lambda record: record.value)


async def test_an_oversized_message_that_only_the_broker_notices_is_rejected_alone(settings: KafkaSettings) -> None:
    """P2: the message's attributes exceed the space that is reserved for them."""
    topic = await create_topic(settings, **{"max.message.bytes": "20000"})
    batch = [message(topic, "small"), message(topic, "large", id="i" * 30_000), message(topic, "small as well")]
    async with open_publisher(settings) as publisher:
        outcomes = await publisher.send(batch, deadline=deadline_after())
        later = await publisher.send([message(topic, "later")], deadline=deadline_after())

    assert [type(outcome) for outcome in [*outcomes, *later]] == [Confirmation, Rejection, Confirmation, Confirmation]


@pytest.mark.full
async def test_with_two_of_three_brokers_down_nothing_is_confirmed_until_they_return(
    breakable_kafka: KafkaCluster, settings: KafkaSettings, topic: str
) -> None:
    """P1 P4 P5 P6: at the deadline, a message is in doubt or rejected. If it is resent, it is stored once."""
    first, second = ([message(topic, f"{prefix}{number}") for number in range(50)] for prefix in "ab")
    async with open_publisher(settings) as publisher:
        await publisher.send([message(topic, "0")], deadline=deadline_after())
        for broker in breakable_kafka.brokers[1:]:
            broker.kill()

        async def outcome_types(messages: list[Message]) -> set[type]:
            outcomes = await publisher.send(messages, deadline=deadline_after(3))
            return {type(outcome) for outcome in outcomes}

        assert await outcome_types(first) == {InDoubt}
        assert await outcome_types(second) == {Rejection}  # not sent while the first batch is in doubt
        assert await outcome_types(first) == {InDoubt}

        returning = asyncio.create_task(asyncio.to_thread(breakable_kafka.start))
        outcomes = await publisher.send([*first, *second], deadline=deadline_after(120))
        await returning
        assert {type(outcome) for outcome in outcomes} == {Confirmation}

    stored = [record.value.decode() for partition in await log_of(settings, topic) for record in partition]
    assert stored == ["0", *(sent.body.decode() for sent in (*first, *second))]


@pytest.mark.full
async def test_a_message_confirmed_long_after_its_deadline_is_stored_once(
    settings: KafkaSettings, topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """P4: the duration of an outage does not count toward the resend window."""
    recovered = asyncio.Event()
    stored = asyncio.Event()
    deliver = ProducerManager.deliver

    async def deliver_late(producers: ProducerManager, batch: BatchBuilder, topic: str, partition: int) -> int:
        await recovered.wait()
        offset = await deliver(producers, batch, topic, partition)
        stored.set()
        return offset

    sent = message(topic, "x")
    async with open_publisher(settings) as publisher:
        await publisher.send([message(topic, "first")], deadline=deadline_after())
        monkeypatch.setattr(ProducerManager, "deliver", deliver_late)
        monkeypatch.setattr("reliamq_kafka.publisher.RESEND_WINDOW_SECONDS", 4.0)
        (in_doubt,) = await publisher.send([sent], deadline=time.monotonic())
        await asyncio.sleep(4)
        recovered.set()
        await stored.wait()
        (again,) = await publisher.send([sent], deadline=deadline_after())

    assert (type(in_doubt), type(again)) == (InDoubt, Confirmation)
    assert [record.value for part in await log_of(settings, topic) for record in part] == [b"first", b"x"]


async def test_a_message_in_doubt_is_stored_again_if_resent_after_the_resend_window(
    settings: KafkaSettings, topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """P1 O7: the cluster may have lost it meanwhile."""
    sent = message(topic, "x")
    async with open_publisher(settings) as publisher, open_admin(settings) as admin:
        await publisher.send([message(topic, "first")], deadline=deadline_after())
        (in_doubt,) = await publisher.send([sent], deadline=time.monotonic())
        await wait_for_records(settings, topic, 2)
        stored = [record for part in await log_of(settings, topic) for record in part]
        lost = {number: len(records) for number, records in enumerate(await log_of(settings, topic)) if records}
        await admin.delete_before(topic, lost)
        monkeypatch.setattr("reliamq_kafka.publisher.RESEND_WINDOW_SECONDS", 0.0)

        (again,) = await publisher.send([sent], deadline=deadline_after())

    assert (type(in_doubt), type(again), len(stored)) == (InDoubt, Confirmation, 2)
    assert [record.value for part in await log_of(settings, topic) for record in part] == [b"x"]


async def test_each_replay_of_a_dead_letter_is_stored(settings: KafkaSettings, topic: str) -> None:
    """C5: a replay in doubt may have been handled and dead-lettered again before the next replay."""
    replay = replace(message(topic, "x"), only_group="g")
    async with open_publisher(settings) as publisher:
        await publisher.send([message(topic, "first")], deadline=deadline_after())
        (in_doubt,) = await publisher.send([replay], deadline=time.monotonic())

        (again,) = await publisher.send([replay], deadline=deadline_after())

    stored = [record.value for part in await log_of(settings, topic) for record in part]
    assert (type(in_doubt), type(again)) == (InDoubt, Confirmation)
    assert stored.count(b"x") == 2


@pytest.mark.full
async def test_a_killed_leader_causes_no_loss_or_reordering(
    breakable_kafka: KafkaCluster, settings: KafkaSettings, topic: str
) -> None:
    """P1 P5"""
    async with open_publisher(settings) as publisher:
        for number in range(30):
            if number == 10:
                breakable_kafka.brokers[0].kill()
            batch = [message(topic, f"{number:02}-{key}", f"key {key}") for key in range(10)]
            outcomes = await publisher.send(batch, deadline=deadline_after())
            assert {type(outcome) for outcome in outcomes} == {Confirmation}

    for partition in await log_of(settings, topic):
        for key in {record.key for record in partition}:
            bodies = [record.value for record in partition if record.key == key]
            assert bodies == sorted(set(bodies))
            assert len(bodies) == 30


@pytest.mark.full
async def test_a_producer_stays_in_use_while_it_cannot_be_replaced(
    settings: KafkaSettings, monkeypatch: pytest.MonkeyPatch
) -> None:
    """P6: a rejected message blocks no other topic while the bootstrap servers are unreachable."""
    known = await create_topic(settings, **{"max.message.bytes": "20000"})
    other = await create_topic(settings)
    async with open_publisher(settings) as publisher:
        await publisher.send([message(known, "first")], deadline=deadline_after())
        with monkeypatch.context() as unreachable:

            async def fail(_: object) -> None:
                raise BrokerUnavailable(settings.url, "simulated outage")

            unreachable.setattr("reliamq_kafka.wire.producers.ProducerManager.start", fail)
            refused = await publisher.send([message(known, "large", id="i" * 30_000)], deadline=deadline_after())
            assert [type(outcome) for outcome in refused] == [Rejection]
            outcomes = await publisher.send([message(other, "x")], deadline=deadline_after())
            assert [type(outcome) for outcome in outcomes] == [Confirmation]
        outcomes = await publisher.send([message(known, "y"), message(other, "z")], deadline=deadline_after())

    assert [type(outcome) for outcome in outcomes] == [Confirmation] * 2


@pytest.mark.full
async def test_a_message_in_doubt_does_not_confirm_another_type_with_its_id(
    settings: KafkaSettings, topic: str
) -> None:
    placed = message(topic, "placed")
    cancelled = replace(placed, type="Cancelled", body=b"cancelled")
    async with open_publisher(settings) as publisher:
        await publisher.send([message(topic, "first")], deadline=deadline_after())
        (in_doubt,) = await publisher.send([placed], deadline=time.monotonic())

        (outcome,) = await publisher.send([cancelled], deadline=deadline_after())

    assert (type(in_doubt), type(outcome)) == (InDoubt, Confirmation)
    assert b"cancelled" in [record.value for part in await log_of(settings, topic) for record in part]
