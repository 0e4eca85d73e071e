"""Defects of aiokafka's consumer."""

import asyncio
import gc

import pytest
from aiokafka import AIOKafkaProducer, TopicPartition
from aiokafka.admin import NewTopic
from aiokafka.errors import CorruptRecordException, KafkaConnectionError, KafkaError
from aiokafka.protocol.commit import OffsetCommitRequest
from aiokafka.protocol.fetch import FetchRequest
from aiokafka.protocol.group import HeartbeatRequest, JoinGroupRequest, LeaveGroupRequest
from aiokafka.protocol.offset import OffsetRequest

from reliamq_kafka.wire.admin import open_admin
from reliamq_kafka.wire.private.batches import MAX_DECOMPRESSED_BYTES
from tests.backends.kafka.conftest import delete_topic, wait_for_partitions
from tests.backends.kafka.test_external_records import NAME, InvalidHeaderBatch
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("kafka"), pytest.mark.full]


async def disconnect(connection):
    connection.close()
    raise KafkaConnectionError


async def test_committed_offsets_get_the_brokers_default_retention(consumer, partition, traffic):
    """`private.consumer._LongRetentionCommit`"""
    consumer.assign([partition])
    await consumer.commit({partition: 0})

    assert traffic.sent[OffsetCommitRequest][-1].retention_time == -1


async def test_the_error_of_a_cancelled_commit_reaches_the_event_loop(consumer, partition, traffic, monkeypatch):
    """`Consumer.commit`"""
    unhandled = []
    monkeypatch.setattr(asyncio.get_running_loop(), "call_exception_handler", unhandled.append)
    cancelled = asyncio.Event()

    async def fail_late(_):
        await cancelled.wait()
        raise KafkaError("too late")

    def is_reported():
        gc.collect()
        return "too late" in str(unhandled)

    traffic.replies[OffsetCommitRequest] = fail_late
    consumer.assign([partition])
    committing = asyncio.create_task(consumer.commit({partition: 0}))
    await traffic.wait_for_more(OffsetCommitRequest, 1)
    committing.cancel()
    await asyncio.wait({committing})
    cancelled.set()

    await eventually(is_reported)


async def test_a_commit_is_repeated_on_a_new_connection(consumer, partition, traffic):
    """`Consumer.commit_connection`"""
    traffic.replies[OffsetCommitRequest] = disconnect
    consumer.assign([partition])
    committing = asyncio.create_task(consumer.commit({partition: 5}))
    await traffic.wait_for_more(OffsetCommitRequest, 1)

    traffic.replies.clear()
    await committing

    assert await consumer.committed(partition) == 5


async def test_a_commit_for_a_deleted_topic_is_applied_to_its_successor(consumer, partition, settings, traffic):
    """`Consumer.__attempt_commit`"""
    consumer.assign([partition])
    async with open_admin(settings) as admin:
        await delete_topic(admin, partition.topic)
        committing = asyncio.create_task(consumer.commit({partition: 5}))
        await traffic.wait_for_more(OffsetCommitRequest, 2)
        await admin.create(NewTopic(partition.topic, 1, settings.replication_factor))
    await committing

    assert await consumer.committed(partition) == 5


async def test_subscribing_to_a_missing_topic_raises_no_error(consumer):
    """`Consumer.join`"""
    consumer.subscribe(["missing"])

    assert await consumer.getmany() == {}


async def test_stopping_waits_for_a_rebalance_instead_of_leaving(consumer, partition, traffic):
    """`private.coordinator.leave_group`"""
    consumer.subscribe([partition.topic])
    await eventually(consumer.assignment)
    reply = traffic.hold(JoinGroupRequest)
    consumer._coordinator.request_rejoin()
    await traffic.wait_for_more(JoinGroupRequest, 1)

    _, pending = await asyncio.wait({asyncio.create_task(consumer.stop())}, timeout=0.5)

    assert pending
    assert not traffic.sent[LeaveGroupRequest]
    reply.set_exception(KafkaConnectionError())
    await asyncio.gather(*pending)


async def test_failing_heartbeats_are_not_reported(consumer, partition, traffic):
    """`private.coordinator.observe_heartbeats`"""
    consumer.subscribe([partition.topic])
    await eventually(consumer.assignment)

    traffic.replies[HeartbeatRequest] = disconnect
    await traffic.wait_for_more(HeartbeatRequest, 3)

    assert await consumer.getmany() == {}
    assert partition in consumer.assignment()


async def test_a_failed_fetch_task_is_not_reported(consumer, partition, traffic):
    """`private.fetching.check_fetching`"""
    traffic.hold(FetchRequest).set_exception(RuntimeError())
    consumer.assign([partition])
    await eventually(consumer._fetcher.error_future.done)

    assert await consumer.getmany() == {}

    with pytest.raises(KafkaError):
        await consumer.stop()
    await consumer._client.close()


async def test_deleted_records_are_skipped_silently(consumer, producer, partition, settings):
    """`private.fetching.observe_offset_resets`"""
    for value in (b"deleted", b"kept"):
        await producer.send_and_wait(partition.topic, value, partition=0)
    async with open_admin(settings) as admin:
        await admin.delete_before(partition.topic, {0: 1})

    consumer.assign([partition])
    consumer.seek(partition, 0)

    assert (await consumer.getone()).value == b"kept"


async def test_a_replaced_log_is_not_noticed_if_it_has_grown_past_the_position(consumer, partition, kafka, settings):
    """`truncation.TruncationDetector`"""

    async def write(*values):
        async with AIOKafkaProducer(bootstrap_servers=kafka.addresses, enable_idempotence=True) as producer:
            for value in values:
                await producer.send_and_wait(partition.topic, value, partition=0)

    await write(b"old")
    consumer.assign([partition])
    await consumer.getone()
    consumer.pause(partition)

    async with open_admin(settings) as admin:
        await delete_topic(admin, partition.topic)
        await admin.create(NewTopic(partition.topic, 1, settings.replication_factor))
        await wait_for_partitions(admin, partition.topic, 1)
    await write(b"skipped", b"second")
    consumer.resume(partition)

    assert (await consumer.getone()).value == b"second"


async def test_a_resumed_partition_waits_for_the_fetch_of_another(consumer, settings, traffic):
    """`private.fetching.set_fetch_max_wait`"""
    async with open_admin(settings) as admin:
        await admin.create(NewTopic("one-leader", -1, -1, {0: [1], 1: [1]}))
        await wait_for_partitions(admin, "one-leader", 2)
    partitions = [TopicPartition("one-leader", number) for number in range(2)]
    traffic.hold(FetchRequest)
    consumer.assign(partitions)
    consumer.pause(partitions[1])
    await traffic.wait_for_more(FetchRequest, 1)

    consumer.resume(partitions[1])
    await consumer.getmany(timeout_ms=500)

    assert len(traffic.sent[FetchRequest]) == 1


async def test_asking_for_a_position_blocks_during_an_offset_reset(consumer, partition, traffic):
    """`private.fetching.known_positions`"""
    traffic.hold(OffsetRequest)
    consumer.assign([partition])
    await traffic.wait_for_more(OffsetRequest, 1)

    with pytest.raises(TimeoutError):
        await asyncio.wait_for(consumer.position(partition), 0.2)


async def test_a_header_name_that_is_not_utf8_cannot_be_read(consumer, producer, partition):
    """`private.batches._LenientBatch`"""
    batch = InvalidHeaderBatch(1000, 0, is_transactional=False)
    batch.append(timestamp=None, key=None, value=b"", headers=[(NAME.decode(), b"")])
    await (await producer.send_batch(batch, partition.topic, partition=0))
    consumer.assign([partition])

    with pytest.raises((UnicodeDecodeError, CorruptRecordException)):
        await consumer.getone()


async def test_a_poll_decompresses_without_a_limit(consumer, partition, kafka):
    """`private.batches.BoundedBatches`"""
    value = bytes(1_000_000)
    count = 2 * MAX_DECOMPRESSED_BYTES // len(value)
    async with AIOKafkaProducer(bootstrap_servers=kafka.addresses, acks="all", compression_type="zstd") as producer:
        for _ in range(count):
            await producer.send_and_wait(partition.topic, value, partition=0)
    consumer.assign([partition])

    await consumer.getone()

    assert len((await consumer.getmany())[partition]) >= count - 1
