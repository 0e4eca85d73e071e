"""Safe departure on a real cluster that is broken on purpose (P1 to P6)."""

from __future__ import annotations

import asyncio
import time
import uuid
from dataclasses import replace
from datetime import timedelta
from typing import Any
from zlib import crc32

import pytest
from aiokafka import TopicPartition
from aiokafka.admin import NewTopic
from aiokafka.conn import AIOKafkaConnection
from aiokafka.producer.message_accumulator import BatchBuilder
from aiokafka.protocol.metadata import MetadataRequest

from reliamq.spi import BrokerUnavailable, Confirmation, InDoubt, Message, Rejection, RejectionReason
from reliamq_kafka.backend import KafkaBackend
from reliamq_kafka.publisher import open_publisher
from reliamq_kafka.settings import KafkaSettings
from reliamq_kafka.wire.admin import open_admin
from reliamq_kafka.wire.partition_queue import MAX_BATCH_BYTES
from reliamq_kafka.wire.private import Batch
from reliamq_kafka.wire.producers import ProducerManager, open_producers
from reliamq_kafka.wire.records import message_of
from tests.backends.kafka.conftest import PARTITIONS, create_topic, log_of, message
from tests.support.servers.kafka import KafkaCluster

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("kafka")]


def batch_of(count: int) -> Batch:
    """As the client takes it."""
    batch = Batch(MAX_BATCH_BYTES, 0)
    for _ in range(count):
        assert batch.put(int(time.time() * 1000), b"k", b"body", [])
    return batch


def soon(seconds: float = 20) -> float:
    return time.monotonic() + seconds


async def test_a_key_goes_where_the_other_programs_of_a_topic_send_it(settings: KafkaSettings, topic: str) -> None:
    """C3: the setting names their rule."""
    keys = [f"key {number}" for number in range(12)]
    async with open_publisher(settings.model_copy(update={"partitioner": "crc32"})) as publisher:
        outcomes = await publisher.send([message(topic, "x", key) for key in keys], deadline=time.monotonic() + 20)
    stored = [one.position.partition("/")[0] for one in outcomes if isinstance(one, Confirmation) and one.position]
    assert stored == [str(crc32(key.encode()) % PARTITIONS) for key in keys]


async def test_what_is_confirmed_is_in_the_log_with_all_that_belongs_to_it(settings: KafkaSettings, topic: str) -> None:
    """P1 P2 P4"""
    headers = {"plain": "ü", "ce_id": "not the id", "content-type": "x", "reliamq_x": "y"}
    sent = [message(topic, f"m{number}", key, headers=headers, sequence=number) for number, key in enumerate(["a", ""])]
    sent.append(message(topic, "without a key", None))
    async with open_publisher(settings) as publisher:
        outcomes = await publisher.send(sent, deadline=soon())

    assert [type(one) for one in outcomes] == [Confirmation] * 3
    stored = [
        message_of(topic, record.key, record.value, record.headers)
        for partition in await log_of(settings, topic)
        for record in partition
    ]
    assert sorted(stored, key=lambda one: one.body) == sorted(sent, key=lambda one: one.body)


async def test_what_nobody_would_receive_is_unroutable(settings: KafkaSettings, topic: str) -> None:
    """P3"""
    deserted = await create_topic(settings, group=None)
    async with open_publisher(settings) as publisher:
        outcomes = await publisher.send(
            [
                message("no-such-topic", "a"),
                message(deserted, "b"),
                message(topic, "c", only_group="nobody"),
                message(topic, "d", only_group="g"),
            ],
            deadline=soon(),
        )

    assert [getattr(one, "reason", None) for one in outcomes] == [RejectionReason.UNROUTABLE] * 3 + [None]


async def test_numbering_goes_on_from_nothing_after_two_thousand_million_records(
    settings: KafkaSettings, topic: str
) -> None:
    async with open_producers(settings) as producers:
        numbers = producers._producer._txn_manager._sequence_numbers
        numbers[TopicPartition(topic, 0)] = 2**31 - 3
        assert [await producers.deliver(batch_of(2), topic, 0) for _ in range(4)] == [0, 2, 4, 6]
        assert (producers.generation, numbers[TopicPartition(topic, 0)]) == (0, 5)


@pytest.mark.soak
async def test_what_a_broker_cannot_store_keeps_no_room_from_its_other_partitions(
    breakable_kafka: KafkaCluster, settings: KafkaSettings, monkeypatch: pytest.MonkeyPatch
) -> None:
    """P6"""
    monkeypatch.setattr("reliamq_kafka.wire.producers.MAX_IN_FLIGHT_BYTES", 100_000)
    topics = [f"test-{uuid.uuid4()}" for _ in range(2)]
    async with open_admin(settings) as admin, open_producers(settings) as producers:
        for topic, least in zip(topics, "32", strict=True):
            await admin.create(NewTopic(topic, -1, -1, {0: [1, 2, 3]}, {"min.insync.replicas": least}))
            await admin.wait_for_leaders(topic)
        breakable_kafka.brokers[2].kill()
        stuck, sound = (Batch(MAX_BATCH_BYTES, 0) for _ in topics)
        assert all(batch.put(0, b"k", b"x" * 80_000, []) for batch in (stuck, sound))
        waiting = asyncio.create_task(producers.deliver(stuck, topics[0], 0))
        await asyncio.sleep(1)

        async with asyncio.timeout(30):
            assert await producers.deliver(sound, topics[1], 0) == 0
        assert not waiting.done()
        await asyncio.to_thread(breakable_kafka.start)
        async with asyncio.timeout(60):
            assert await waiting == 0


@pytest.mark.soak
async def test_batches_that_are_too_much_for_one_request_are_stored(settings: KafkaSettings) -> None:
    """P6: the client puts all that it has for a broker into one, and a broker hangs up on 100 MiB."""
    topic, body = f"test-{uuid.uuid4()}", b"x" * 15_000_000
    replicas = {number: [1] for number in range(10)}
    async with open_admin(settings) as admin, open_producers(settings) as producers:
        await admin.create(NewTopic(topic, -1, -1, replicas, {"max.message.bytes": "16000000"}))
        await admin.wait_for_leaders(topic)
        batches = {number: Batch(16_000_000, 0) for number in replicas}
        assert all(batch.put(0, b"k", body, []) for batch in batches.values())

        sending = [producers.deliver(batch, topic, number) for number, batch in batches.items()]
        async with asyncio.timeout(100):
            assert await asyncio.gather(*sending) == [0] * 10


async def test_no_question_about_a_topic_makes_it(
    kafka: KafkaCluster, topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """P3: a broker with auto.create.topics.enable would make one that was deleted anew, with one copy."""
    asked, send = list[MetadataRequest](), AIOKafkaConnection.send

    def listen(connection: AIOKafkaConnection, request: Any, *rest: Any, **options: Any) -> Any:
        asked.extend([request] if isinstance(request, MetadataRequest) and request._topics else [])
        return send(connection, request, *rest, **options)

    monkeypatch.setattr(AIOKafkaConnection, "send", listen)
    backend = KafkaBackend(kafka.url)
    async with backend.publisher() as publisher:
        (outcome,) = await publisher.send([message(topic, "m")], deadline=soon())
    assert isinstance(outcome, Confirmation)
    async with backend.subscription(topic, "g", lease=timedelta(seconds=30)) as subscription:
        assert await subscription.receive(1, max_bytes=1000, wait=timedelta(seconds=20))

    assert len(asked) >= 2
    assert all(one._allow_auto_topic_creation is False for one in asked)


async def test_an_oversized_and_an_invalid_message_do_not_stop_ten_thousand_others(settings: KafkaSettings) -> None:
    """P2 P6: one refused batch breaks the client's numbering of its partition, which must not be seen."""
    topic = await create_topic(settings, **{"cleanup.policy": "compact", "max.message.bytes": "200000"})
    messages = [message(topic, f"{number:05}", f"key {number}") for number in range(10_000)]
    messages[4_000] = message(topic, "x" * 300_000, "key 4000")
    messages[6_000] = message(topic, "invalid: without a key on a compacted topic", None)
    async with open_publisher(settings) as publisher:
        outcomes = [
            one
            for start in range(0, 10_000, 500)
            for one in await publisher.send(messages[start : start + 500], deadline=soon(60))
        ]

    refused = {index: one.reason for index, one in enumerate(outcomes) if isinstance(one, Rejection)}
    assert refused == {4_000: RejectionReason.TOO_LARGE, 6_000: RejectionReason.INVALID}
    assert sum(isinstance(one, Confirmation) for one in outcomes) == 9_998
    bodies = [record.value for partition in await log_of(settings, topic) for record in partition]
    assert len(bodies) == len(set(bodies)) == 9_998
    assert all(one == sorted(one) for one in ([r.value for r in part] for part in await log_of(settings, topic)))


async def test_an_oversized_message_that_only_the_broker_notices_is_rejected_alone(settings: KafkaSettings) -> None:
    """P2: what comes with a message is more than the room that is left for it."""
    topic = await create_topic(settings, **{"max.message.bytes": "20000"})
    batch = [message(topic, "small"), message(topic, "large", id="i" * 30_000), message(topic, "small as well")]
    async with open_publisher(settings) as publisher:
        outcomes = await publisher.send(batch, deadline=soon())
        later = await publisher.send([message(topic, "later")], deadline=soon())

    assert [type(one) for one in [*outcomes, *later]] == [Confirmation, Rejection, Confirmation, Confirmation]


async def test_with_two_of_three_brokers_gone_nothing_is_confirmed_until_they_return(
    breakable_kafka: KafkaCluster, settings: KafkaSettings, topic: str
) -> None:
    """P1 P4 P5 P6: by the deadline each is in doubt or certainly not stored; repeated with its id it is stored once."""
    first, second = ([message(topic, f"{wave}{number}") for number in range(50)] for wave in "ab")
    async with open_publisher(settings) as publisher:
        await publisher.send([message(topic, "0")], deadline=soon())
        for broker in breakable_kafka.brokers[1:]:
            broker.kill()

        async def gives_up(messages: list[Message]) -> set[type]:
            began = time.monotonic()
            outcomes = await publisher.send(messages, deadline=soon(3))
            assert time.monotonic() - began < 9
            return {type(one) for one in outcomes}

        assert await gives_up(first) == {InDoubt}
        assert await gives_up(second) == {Rejection}  # not handed over while the first are in doubt
        assert await gives_up(first) == {InDoubt}

        returning = asyncio.create_task(asyncio.to_thread(breakable_kafka.start))
        outcomes = await publisher.send([*first, *second], deadline=soon(120))
        await returning
        assert {type(one) for one in outcomes} == {Confirmation}

    stored = [record.value.decode() for partition in await log_of(settings, topic) for record in partition]
    assert stored == ["0", *(one.body.decode() for one in (*first, *second))]


async def test_what_was_confirmed_long_after_its_call_ended_is_stored_once(
    settings: KafkaSettings, topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """P4: how long a cluster is away does not count."""
    returns, stored, deliver = asyncio.Event(), asyncio.Event(), ProducerManager.deliver

    async def deliver_late(producers: ProducerManager, batch: BatchBuilder, topic: str, partition: int) -> int:
        await returns.wait()
        offset = await deliver(producers, batch, topic, partition)
        stored.set()
        return offset

    one = message(topic, "x")
    async with open_publisher(settings) as publisher:
        await publisher.send([message(topic, "first")], deadline=soon())
        monkeypatch.setattr(ProducerManager, "deliver", deliver_late)
        monkeypatch.setattr("reliamq_kafka.publisher.RESEND_WINDOW_SECONDS", 4.0)
        (in_doubt,) = await publisher.send([one], deadline=time.monotonic())
        await asyncio.sleep(4)
        returns.set()
        await stored.wait()
        (again,) = await publisher.send([one], deadline=soon())

    assert (type(in_doubt), type(again)) == (InDoubt, Confirmation)
    assert [record.value for part in await log_of(settings, topic) for record in part] == [b"first", b"x"]


async def test_what_was_in_doubt_once_is_stored_when_it_is_sent_again_much_later(
    settings: KafkaSettings, topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """P1 O7: the cluster may have lost it meanwhile."""
    one = message(topic, "x")
    async with open_publisher(settings) as publisher, open_admin(settings) as admin:
        await publisher.send([message(topic, "first")], deadline=soon())
        (in_doubt,) = await publisher.send([one], deadline=time.monotonic())
        while not (stored := [record for part in await log_of(settings, topic) for record in part])[1:]:
            await asyncio.sleep(0.05)
        lost = {number: len(records) for number, records in enumerate(await log_of(settings, topic)) if records}
        await admin.delete_before(topic, lost)
        monkeypatch.setattr("reliamq_kafka.publisher.RESEND_WINDOW_SECONDS", 0.0)

        (again,) = await publisher.send([one], deadline=soon())

    assert (type(in_doubt), type(again), len(stored)) == (InDoubt, Confirmation, 2)
    assert [record.value for part in await log_of(settings, topic) for record in part] == [b"x"]


async def test_each_replay_of_a_dead_letter_is_stored(settings: KafkaSettings, topic: str) -> None:
    """C5: the one in doubt may have been handled and given up again before the next."""
    replay = replace(message(topic, "x"), only_group="g")
    async with open_publisher(settings) as publisher:
        await publisher.send([message(topic, "first")], deadline=soon())
        (in_doubt,) = await publisher.send([replay], deadline=time.monotonic())

        (again,) = await publisher.send([replay], deadline=soon())

    stored = [record.value for part in await log_of(settings, topic) for record in part]
    assert (type(in_doubt), type(again)) == (InDoubt, Confirmation)
    assert stored.count(b"x") == 2


@pytest.mark.soak  # the proof kills one too
async def test_a_killed_leader_costs_time_and_no_message_and_no_order(
    breakable_kafka: KafkaCluster, settings: KafkaSettings, topic: str
) -> None:
    """P1 P5"""
    async with open_publisher(settings) as publisher:
        for number in range(30):
            if number == 10:
                breakable_kafka.brokers[0].kill()
            batch = [message(topic, f"{number:02}-{each}", f"key {each}") for each in range(10)]
            outcomes = await publisher.send(batch, deadline=soon(60))
            assert {type(one) for one in outcomes} == {Confirmation}

    for partition in await log_of(settings, topic):
        for key in {record.key for record in partition}:
            bodies = [record.value for record in partition if record.key == key]
            assert bodies == sorted(set(bodies))
            assert len(bodies) == 30


async def test_a_producer_that_no_new_one_can_replace_goes_on(
    settings: KafkaSettings, monkeypatch: pytest.MonkeyPatch
) -> None:
    """P6: one refused message stops no other topic while the servers of the URL are away."""
    known, other = await create_topic(settings, **{"max.message.bytes": "20000"}), await create_topic(settings)
    async with open_publisher(settings) as publisher:
        await publisher.send([message(known, "first")], deadline=soon())
        with monkeypatch.context() as unreachable:

            async def fail(_: object) -> None:
                raise BrokerUnavailable(settings.url, "as if nobody were there")

            unreachable.setattr("reliamq_kafka.wire.producers.ProducerManager.start", fail)
            refused = await publisher.send([message(known, "large", id="i" * 30_000)], deadline=soon())
            assert [type(one) for one in refused] == [Rejection]
            outcomes = await publisher.send([message(other, "x")], deadline=soon())
            assert [type(one) for one in outcomes] == [Confirmation]
        outcomes = await publisher.send([message(known, "y"), message(other, "z")], deadline=soon())

    assert [type(one) for one in outcomes] == [Confirmation] * 2
