"""Attempts are written beside the lane, and whoever has it next knows them all (C4)."""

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
from tests.backends.rabbitmq.conftest import amqp_url, declare, message
from tests.support.servers.rabbitmq import RabbitmqCluster

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("rabbitmq")]

FOREVER = timedelta(minutes=10)


@pytest.mark.parametrize("count", [1, 50, 500])
async def test_who_waited_for_a_ledger_reads_also_what_was_written_while_it_waited(
    settings: RabbitmqSettings, topic: str, count: int
) -> None:
    """The one before holds the knock of the one that waits, and what it writes after that is given back behind it."""
    queue = ledger_queue(topic, "g", 0)
    first, second = list[Received](), list[Received]()
    async with (
        open_connection(settings, "first") as one,
        open_connection(settings, "second") as two,
        open_journal(one, settings, queue, first.append) as before,
    ):
        await before.read_all()
        async with open_journal(two, settings, queue, second.append) as waiting:
            reading = asyncio.create_task(waiting.read_all())
            await asyncio.sleep(0.5)
            assert not reading.done()
            records = [
                (header_table(()), encode_attempts_record("m", Attempts(failures=number), member=""))
                for number in range(count)
            ]
            assert set(await before.write(records, deadline=time.monotonic() + 10)) == {PublishResult.CONFIRMED}
            while len(first) < count:
                await asyncio.sleep(0.01)
            await close(one)
            await reading
            assert [decode_attempts_record(record.body, member="")[1].failures for record in second] == list(
                range(count)
            )


async def test_what_others_write_into_ledger_and_roster_harms_nobody(
    rabbitmq: RabbitmqCluster, settings: RabbitmqSettings
) -> None:
    """Rubbish is said and removed; attempts of a later version, with more in them, are kept."""
    topic = await declare(settings, "g")
    rubbish = [b"3", b"", b'{"id": 7}', b'{"id": "m", "failures": "many"}', b"\xff", b"[]", b'{"id": "x", "new": 1}']
    async with await aio_pika.connect(amqp_url(rabbitmq)) as connection:
        channel = await connection.channel()
        for lane in range(settings.lanes):
            for body in rubbish:
                await channel.default_exchange.publish(aio_pika.Message(body), ledger_queue(topic, "g", lane))
        async with open_publisher(settings) as publisher:
            batch = [
                message(topic, "one", "a", headers={"reliamq-due": "1", "reliamq-failures": "nan"}),
                message(topic, "two", "b"),
            ]
            await publisher.send(batch, deadline=time.monotonic() + 10)
        async with open_subscription(settings, topic, "g", FOREVER) as member:
            taken = list(await member.receive(2, max_bytes=1 << 20, wait=FOREVER))
            members = await channel.get_exchange(members_exchange(topic, "g"), ensure=False)
            for body in rubbish:
                await members.publish(aio_pika.Message(body), "")
            while len(taken) < 2:
                taken += await member.receive(2, max_bytes=1 << 20, wait=FOREVER)
            assert not await member.settle([Retry(taken[0], timedelta()), Ack(taken[1])])
            (again,) = await member.receive(2, max_bytes=1 << 20, wait=FOREVER)
            assert again.failures == 1
            assert not await member.settle([Ack(again)])


async def test_names_that_are_as_long_as_can_be_declared_can_be_consumed(settings: RabbitmqSettings) -> None:
    group, topic = "g" * 60, f"{time.time_ns()}".rjust(57, "t")
    async with open_storage(settings) as storage:
        assert not await storage.declare([TopicSpec(topic, (GroupSpec(group),))])
    async with open_publisher(settings) as publisher:
        await publisher.send([message(topic, "one")], deadline=time.monotonic() + 10)
    async with open_subscription(settings, topic, group, FOREVER) as member:
        (one,) = await member.receive(1, max_bytes=1 << 20, wait=timedelta(seconds=30))
        assert not await member.settle([Ack(one)])


async def test_what_a_former_member_wrote_and_comes_late_replaces_nothing(
    rabbitmq: RabbitmqCluster, settings: RabbitmqSettings
) -> None:
    """C4 C12: its records go over another connection than the one that the broker ends with its lane."""
    settings = settings.model_copy(update={"lanes": 1})
    topic, ours = await declare(settings, "g"), message("t", "one")
    async with open_publisher(settings) as publisher:
        await publisher.send([replace(ours, topic=topic)], deadline=time.monotonic() + 10)
    async with open_subscription(settings, topic, "g", FOREVER) as member:
        for _ in range(3):
            (taken,) = await member.receive(1, max_bytes=1 << 20, wait=FOREVER)
            assert not await member.settle([Retry(taken, timedelta())])
        (taken,) = await member.receive(1, max_bytes=1 << 20, wait=FOREVER)
        async with await aio_pika.connect(amqp_url(rabbitmq)) as connection:
            late = aio_pika.Message(encode_attempts_record(ours.id, Attempts(failures=1), member="", writer="former"))
            await (await connection.channel()).default_exchange.publish(late, ledger_queue(topic, "g", 0))
        await asyncio.sleep(0.5)  # for it to come
        assert not await member.settle([Release(taken)])
    async with open_subscription(settings, topic, "g", FOREVER) as member:
        (taken,) = await member.receive(1, max_bytes=1 << 20, wait=FOREVER)
        assert taken.failures == 3


@pytest.mark.soak
async def test_a_lane_that_is_had_for_long_does_not_keep_its_whole_ledger_on_the_disk(
    rabbitmq: RabbitmqCluster, settings: RabbitmqSettings
) -> None:
    """Up to RabbitMQ 4.2 the oldest record that is not acknowledged keeps all that was written after it."""
    settings = settings.model_copy(update={"lanes": 1, "ack_timeout_seconds": 4})
    topic = await declare(settings, "g")
    queue = ledger_queue(topic, "g", 0)

    def forgotten() -> int:
        """How many entries of its log the queue has no more."""
        asking = "--script-name", "rabbitmq-queues", "quorum_status", queue, "--formatter", "json"
        return max(int(member["Snapshot Index"]) for member in json.loads(rabbitmq.control(rabbitmq.nodes[0], *asking)))

    async with open_subscription(settings, topic, "g", FOREVER) as member, anyio.create_task_group() as tasks:
        tasks.start_soon(partial(member.receive, 1, max_bytes=1 << 20, wait=FOREVER))  # it has its lane all the time
        async with await aio_pika.connect(amqp_url(rabbitmq)) as connection:
            exchange = (await connection.channel()).default_exchange
            record = aio_pika.Message(encode_attempts_record("nobody's", Attempts(failures=1), member=""))
            written = 0
            while await asyncio.to_thread(forgotten) < 1_000:
                assert written < 60_000, "the log is never truncated"  # it usually is after about 12,000 records
                await asyncio.gather(*[exchange.publish(record, queue) for _ in range(3_000)])
                written += 3_000
        tasks.cancel_scope.cancel()
