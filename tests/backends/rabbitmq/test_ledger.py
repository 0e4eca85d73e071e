"""A partition's ledger queue records attempts for its next consumer (C4)."""

from __future__ import annotations

import asyncio
import json
import time
from dataclasses import replace
from datetime import timedelta
from functools import partial

import aio_pika
import anyio
import pytest

from reliamq.parts.attempts import Attempts
from reliamq.spi import Ack, GroupSpec, Release, Retry, TopicSpec
from reliamq_rabbitmq.catalog.names import ledger_queue, members_exchange
from reliamq_rabbitmq.consuming.subscription import open_subscription
from reliamq_rabbitmq.publisher import open_publisher
from reliamq_rabbitmq.settings import RabbitmqSettings
from reliamq_rabbitmq.storage import open_storage
from reliamq_rabbitmq.wire.attempts import decode_attempts_record, encode_attempts_record
from reliamq_rabbitmq.wire.channel import PublishResult, Received
from reliamq_rabbitmq.wire.connection import close, open_connection
from reliamq_rabbitmq.wire.frames import header_table
from reliamq_rabbitmq.wire.journal import open_journal
from tests.backends.rabbitmq.conftest import LEASE, TIMEOUT, deadline, declare, message, take
from tests.support.servers.rabbitmq import RabbitmqCluster
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("rabbitmq")]


@pytest.mark.full
@pytest.mark.parametrize("count", [50, 1, 500])
async def test_a_waiting_reader_also_reads_the_records_written_meanwhile(
    settings: RabbitmqSettings, topic: str, count: int
) -> None:
    """The active reader holds the waiting reader's marker, so its later records are requeued behind that marker."""
    queue = ledger_queue(topic, "g", 0)
    first = list[Received]()
    second = list[Received]()
    async with (
        open_connection(settings, "first") as first_connection,
        open_connection(settings, "second") as second_connection,
        open_journal(first_connection, settings, queue, first.append) as active,
    ):
        await active.read_all()
        async with open_journal(second_connection, settings, queue, second.append) as waiting:
            reading = asyncio.create_task(waiting.read_all())
            await asyncio.sleep(0.5)
            assert not reading.done()
            records = [
                (header_table(()), encode_attempts_record("m", Attempts(failures=number), member=""))
                for number in range(count)
            ]
            assert set(await active.write(records, deadline=deadline())) == {PublishResult.CONFIRMED}
            await eventually(lambda: len(first) >= count)
            await close(first_connection)
            await reading
            assert [decode_attempts_record(record.body, member="")[1].failures for record in second] == list(
                range(count)
            )


@pytest.mark.full
async def test_invalid_ledger_and_heartbeat_records_are_ignored(
    rabbitmq: RabbitmqCluster, settings: RabbitmqSettings
) -> None:
    """They are logged and removed. Records of a later version, with more fields, are kept."""
    topic = await declare(settings, "g")
    invalid = [b"3", b"", b'{"id": 7}', b'{"id": "m", "failures": "many"}', b"\xff", b"[]", b'{"id": "x", "new": 1}']
    async with await aio_pika.connect(rabbitmq.amqp_url()) as connection:
        channel = await connection.channel()
        for partition in range(settings.lanes):
            for body in invalid:
                await channel.default_exchange.publish(aio_pika.Message(body), ledger_queue(topic, "g", partition))
        async with open_publisher(settings) as publisher:
            batch = [
                message(topic, "one", "a", headers={"reliamq-due": "1", "reliamq-failures": "nan"}),
                message(topic, "two", "b"),
            ]
            await publisher.send(batch, deadline=deadline())
        async with open_subscription(settings, topic, "g", LEASE) as consumer:
            taken = list(await consumer.receive(2, max_bytes=1 << 20, wait=TIMEOUT))
            members = await channel.get_exchange(members_exchange(topic, "g"), ensure=False)
            for body in invalid:
                await members.publish(aio_pika.Message(body), "")
            taken += await take(consumer, 2 - len(taken))
            assert not await consumer.settle([Retry(taken[0], timedelta()), Ack(taken[1])])
            (again,) = await consumer.receive(2, max_bytes=1 << 20, wait=TIMEOUT)
            assert again.failures == 1
            assert not await consumer.settle([Ack(again)])


@pytest.mark.full
async def test_names_of_the_maximum_length_can_be_consumed(settings: RabbitmqSettings) -> None:
    group = "g" * 60
    topic = f"{time.time_ns()}".rjust(57, "t")
    async with open_storage(settings) as storage:
        assert not await storage.declare([TopicSpec(topic, (GroupSpec(group),))])
    async with open_publisher(settings) as publisher:
        await publisher.send([message(topic, "one")], deadline=deadline())
    async with open_subscription(settings, topic, group, LEASE) as consumer:
        (delivery,) = await consumer.receive(1, max_bytes=1 << 20, wait=TIMEOUT)
        assert not await consumer.settle([Ack(delivery)])


@pytest.mark.full
async def test_a_late_record_of_a_former_consumer_replaces_nothing(
    rabbitmq: RabbitmqCluster, settings: RabbitmqSettings
) -> None:
    """C4 C12: records use a second connection, which can outlive the consumer's."""
    settings = settings.model_copy(update={"lanes": 1})
    topic = await declare(settings, "g")
    sent = message("t", "one")
    async with open_publisher(settings) as publisher:
        await publisher.send([replace(sent, topic=topic)], deadline=deadline())
    async with open_subscription(settings, topic, "g", LEASE) as consumer:
        for _ in range(3):
            (taken,) = await consumer.receive(1, max_bytes=1 << 20, wait=TIMEOUT)
            assert not await consumer.settle([Retry(taken, timedelta())])
        (taken,) = await consumer.receive(1, max_bytes=1 << 20, wait=TIMEOUT)
        async with await aio_pika.connect(rabbitmq.amqp_url()) as connection:
            late = aio_pika.Message(encode_attempts_record(sent.id, Attempts(failures=1), member="", writer="former"))
            await (await connection.channel()).default_exchange.publish(late, ledger_queue(topic, "g", 0))
        await asyncio.sleep(0.5)  # its arrival has no visible effect to wait for
        assert not await consumer.settle([Release(taken)])
    async with open_subscription(settings, topic, "g", LEASE) as consumer:
        (taken,) = await consumer.receive(1, max_bytes=1 << 20, wait=TIMEOUT)
        assert taken.failures == 3


@pytest.mark.soak
async def test_the_ledger_of_a_long_held_partition_is_truncated(
    rabbitmq: RabbitmqCluster, settings: RabbitmqSettings
) -> None:
    """Up to RabbitMQ 4.2, the oldest unacknowledged record keeps all later records on disk."""
    settings = settings.model_copy(update={"lanes": 1, "ack_timeout_seconds": 4})
    topic = await declare(settings, "g")
    queue = ledger_queue(topic, "g", 0)

    def snapshot_index() -> int:
        """Return the number of log entries that the queue has truncated."""
        arguments = "--script-name", "rabbitmq-queues", "quorum_status", queue, "--formatter", "json"
        return max(int(row["Snapshot Index"]) for row in json.loads(rabbitmq.control(rabbitmq.nodes[0], *arguments)))

    async with open_subscription(settings, topic, "g", LEASE) as consumer, anyio.create_task_group() as tasks:
        tasks.start_soon(partial(consumer.receive, 1, max_bytes=1 << 20, wait=TIMEOUT))  # keeps the partition
        async with await aio_pika.connect(rabbitmq.amqp_url()) as connection:
            exchange = (await connection.channel()).default_exchange
            record = aio_pika.Message(encode_attempts_record("unknown", Attempts(failures=1), member=""))
            written = 0
            while await asyncio.to_thread(snapshot_index) < 1_000:
                assert written < 60_000, "the log is never truncated"  # it usually is after about 12,000 records
                await asyncio.gather(*[exchange.publish(record, queue) for _ in range(3_000)])
                written += 3_000
        tasks.cancel_scope.cancel()
