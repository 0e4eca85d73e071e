"""Consuming on RabbitMQ, beyond the tests that all brokers share (C2, C4, C6, C7, C8, C11)."""

from __future__ import annotations

import asyncio
import logging
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any

import aio_pika
import anyio
import pytest

from reliamq import Delivery, Reliamq, RetryAfter
from reliamq.parts.attempts import Attempts
from reliamq.spi import Ack, BrokerUnavailable, DeadLetterRecord, Retry, Unroutable
from reliamq.testing.harness import bodies
from reliamq_rabbitmq.catalog.dead_letters import open_dead_letters
from reliamq_rabbitmq.catalog.names import group_exchange, ledger_queue, partition_queue
from reliamq_rabbitmq.consuming.ledger import OPEN
from reliamq_rabbitmq.consuming.partition import Partition
from reliamq_rabbitmq.consuming.subscription import open_subscription
from reliamq_rabbitmq.consuming.window import PartitionWindow
from reliamq_rabbitmq.delays import DelayedRetry, DelayQueues
from reliamq_rabbitmq.publisher import open_publisher
from reliamq_rabbitmq.settings import RabbitmqSettings
from reliamq_rabbitmq.wire.channel import Channel
from reliamq_rabbitmq.wire.channel_pool import open_channel_pool
from reliamq_rabbitmq.wire.connection import close_channel, open_connection
from reliamq_rabbitmq.wire.frames import header_table
from reliamq_rabbitmq.wire.journal import open_journal
from tests.backends.all.test_consuming import count_runs
from tests.backends.rabbitmq.conftest import (
    LEASE,
    TIMEOUT,
    deadline,
    declare,
    delete_queue,
    describe_queue,
    drain,
    message,
    take,
)
from tests.support.broker_app import Broker, Order, make_app, publish, running_worker
from tests.support.brokers import on_rabbitmq
from tests.support.servers.rabbitmq import RabbitmqCluster
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("rabbitmq")]


@pytest.fixture
def broker(rabbitmq: RabbitmqCluster) -> Broker:
    return on_rabbitmq(rabbitmq)


@pytest.fixture
def name() -> str:
    return f"consuming-{time.time_ns()}"


def attempts_app(broker: Broker, folder: Path, topic: str, wait: timedelta) -> tuple[Reliamq, list[tuple[int, int]]]:
    """Create an application that requests two non-blocking retries for order 0."""
    app = make_app(broker, folder, partitions=1)
    attempts = list[tuple[int, int]]()
    orders = app.topic(topic, Order, key=lambda order: order.account)

    @app.handler(orders, group="g", effects="repeatable")
    async def handle(order: Order, delivery: Delivery) -> None:
        attempts.append((order.number, delivery.attempt))
        if order.number == 0 and delivery.attempt <= 2:
            raise RetryAfter(wait, reason="not yet", keep_order=False)

    return app, attempts


@pytest.mark.soak
async def test_a_long_non_blocking_retry_leaves_its_partition_and_keeps_its_attempts(
    broker: Broker, tmp_path: Path, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """C4 C6"""
    monkeypatch.setattr("reliamq.parts.shares.LONG", timedelta(seconds=0.5))
    app, attempts = attempts_app(broker, tmp_path, name, timedelta(seconds=3.5))
    async with app:
        async with running_worker(app):
            started = time.monotonic()
            await publish(app, name, range(3), accounts=1)
            await eventually(lambda: len(attempts) == 3)
        async with running_worker(app):  # the broker has held the retry in between
            await eventually(lambda: len(attempts) == 5)
            assert time.monotonic() - started >= 7.0

    assert attempts == [(0, 1), (1, 1), (2, 1), (0, 2), (0, 3)]


@pytest.mark.full
async def test_long_retries_do_not_block_each_other(
    settings: RabbitmqSettings, monkeypatch: pytest.MonkeyPatch
) -> None:
    """C6: a single queue with per-message TTLs would expire them in the order of arrival."""
    monkeypatch.setattr("reliamq.parts.shares.LONG", timedelta(seconds=0.5))
    topic = await declare(settings, "g")
    waits = (600.0, 5.0, 3.2, 1.4)
    async with open_publisher(settings) as publisher:
        await publisher.send([message(topic, f"{wait}") for wait in waits], deadline=deadline())
    received: list[tuple[float, float]] = []
    async with open_subscription(settings, topic, "g", LEASE) as consumer:
        held = await take(consumer, len(waits))
        started = time.monotonic()
        waiting = [
            Retry(delivery, timedelta(seconds=float(delivery.message.body)), keep_order=False) for delivery in held
        ]
        assert not await consumer.settle(waiting)
        while len(received) < 3:
            for delivery in await consumer.receive(10, max_bytes=1 << 20, wait=TIMEOUT):
                received.append((float(delivery.message.body), time.monotonic() - started))
                assert delivery.failures == 1
                await consumer.settle([Ack(delivery)])

    assert [wait for wait, _ in received] == [1.4, 3.2, 5.0]
    assert all(wait <= waited for wait, waited in received), received


@pytest.mark.full
@pytest.mark.parametrize("keep_order", [True, False])
async def test_a_wrong_clock_does_not_extend_a_retry_delay(
    settings: RabbitmqSettings, monkeypatch: pytest.MonkeyPatch, keep_order: bool
) -> None:
    """C6: also in a delay queue."""
    monkeypatch.setattr("reliamq.parts.shares.LONG", timedelta(seconds=0.5))
    topic = await declare(settings, "g")
    async with open_publisher(settings) as publisher:
        await publisher.send([message(topic, "one")], deadline=deadline())
    real_time = time.time
    monkeypatch.setattr(time, "time", lambda: real_time() + 3600)
    async with open_subscription(settings, topic, "g", LEASE) as consumer:
        held = await consumer.receive(1, max_bytes=1 << 20, wait=TIMEOUT)
        assert not await consumer.settle([Retry(held[0], timedelta(seconds=2.5), keep_order=keep_order)])

    monkeypatch.setattr(time, "time", real_time)
    async with open_subscription(settings, topic, "g", LEASE) as consumer:
        (again,) = await consumer.receive(1, max_bytes=1 << 20, wait=TIMEOUT)
        assert again.failures == 1
        await consumer.settle([Ack(again)])


@pytest.mark.full
async def test_a_queue_that_is_deleted_under_a_worker_is_reported_and_declared_again(
    rabbitmq: RabbitmqCluster, broker: Broker, tmp_path: Path, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    """The worker must not go idle silently."""
    app = make_app(broker, tmp_path, partitions=1)
    runs = count_runs(app, name)
    async with app, running_worker(app):
        await publish(app, name, range(10), accounts=3)
        await eventually(lambda: len(runs) == 10)
        with caplog.at_level(logging.ERROR, "reliamq.rabbitmq"):
            await delete_queue(rabbitmq, partition_queue(name, "g", 0))
            await eventually(lambda: any("is gone" in record.getMessage() for record in caplog.records))
        await publish_once_routable(app, name, range(10, 20))
        await eventually(lambda: len(runs) == 20)
        await delete_queue(rabbitmq, ledger_queue(name, "g", 0))
        await publish(app, name, range(20, 30), accounts=3)
        await eventually(lambda: len(runs) == 30)

    queue = describe_queue(rabbitmq, partition_queue(name, "g", 0))
    assert (queue["type"], queue["durable"], len(queue["members"])) == ("quorum", True, rabbitmq.size)


@pytest.mark.soak
async def test_a_deleted_queue_is_detected_without_a_cancel_notification(
    rabbitmq: RabbitmqCluster,
    broker: Broker,
    tmp_path: Path,
    name: str,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A busy broker omits the notification for a quarter of all deletions."""

    async def ignore_cancel(_: Channel, __: object) -> None:
        pass

    monkeypatch.setattr(Channel, "_on_cancel_frame", ignore_cancel)
    app = make_app(broker, tmp_path, partitions=1)
    runs = count_runs(app, name)
    async with app, running_worker(app):
        await publish(app, name, range(10), accounts=3)
        await eventually(lambda: len(runs) == 10)
        await delete_queue(rabbitmq, partition_queue(name, "g", 0))
        await eventually(lambda: "is gone" in caplog.text)
        await publish_once_routable(app, name, range(10, 20))
        await eventually(lambda: len(runs) == 20)


async def publish_once_routable(app: Reliamq, topic: str, numbers: range) -> None:
    """Publish orders, retrying while their queue is missing."""

    async def is_published(number: int) -> bool:
        try:
            await app.topics[topic].publish(Order(number=number, account="a"))
        except Unroutable:
            return False
        return True

    for number in numbers:
        await eventually(partial(is_published, number))


@pytest.mark.full
async def test_delayed_retries_of_a_deleted_group_become_dead_letters_and_block_no_others(
    settings: RabbitmqSettings, topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """C6 C5: a delay queue stalls once it holds 32 expired messages that it cannot route."""
    monkeypatch.setattr("reliamq.parts.shares.LONG", timedelta(seconds=0.5))
    second = timedelta(seconds=1)
    gone = f"gone-{time.time_ns()}"
    async with open_channel_pool(settings, "test") as pool:
        delay_queues = DelayQueues(await pool.get(deadline()), settings, gone, "g")
        lost = [DelayedRetry(message(gone, f"{n}"), "g", f"g@{gone}/0", Attempts(2), second) for n in range(40)]
        assert all(await delay_queues.postpone(lost))
        await anyio.sleep(3)  # longer than their delay, so that they expire first
    async with open_publisher(settings) as publisher:
        await publisher.send([message(topic, "late")], deadline=deadline())
    async with open_subscription(settings, topic, "g", LEASE) as consumer:
        (taken,) = await consumer.receive(1, max_bytes=1 << 20, wait=TIMEOUT)
        assert not await consumer.settle([Retry(taken, second, keep_order=False)])
        (again,) = await consumer.receive(1, max_bytes=1 << 20, wait=TIMEOUT)
        assert (again.message.body, again.failures) == (b"late", 1)
        assert not await consumer.settle([Ack(again)])
    async with open_dead_letters(settings) as dead_letters:

        async def find_all() -> Sequence[DeadLetterRecord]:
            found = await dead_letters.find(topic=gone)
            return found if len(found) >= len(lost) else ()

        found = await eventually(find_all)
        assert {record.message.id: record.message for record in found} == {
            retry.message.id: retry.message for retry in lost
        }
        assert {(record.group, record.attempts, record.position) for record in found} == {("g", 2, f"g@{gone}/0")}
        assert await dead_letters.remove(found) == 40


@contextmanager
def consumer_timeout(rabbitmq: RabbitmqCluster, seconds: int) -> Iterator[None]:
    """Make the broker close a channel whose delivery is not acknowledged in time."""

    def evaluate(seconds: int, tick: int) -> None:
        for setting, value in (("consumer_timeout", seconds), ("channel_tick_interval", tick)):
            rabbitmq.evaluate(f"rpc:multicall(application, set_env, [rabbit, {setting}, {value * 1000}])")

    evaluate(seconds, 1)
    try:
        yield
    finally:
        evaluate(1800, 60)


@pytest.fixture
def short_consumer_timeout(rabbitmq: RabbitmqCluster) -> Iterator[RabbitmqCluster]:
    """Twice the `ack_timeout_seconds` of the tests that use it."""
    with consumer_timeout(rabbitmq, 8):
        yield rabbitmq


@pytest.mark.full
async def test_a_shorter_consumer_timeout_is_reported_with_the_setting_to_change(
    rabbitmq: RabbitmqCluster, settings: RabbitmqSettings, topic: str, caplog: pytest.LogCaptureFixture
) -> None:
    """C7: a slower handler would be restarted forever."""
    caplog.set_level(logging.WARNING)
    with consumer_timeout(rabbitmq, 2):
        async with open_subscription(settings, topic, "g", LEASE) as consumer:

            async def has_warned() -> bool:
                with suppress(BrokerUnavailable):
                    await consumer.receive(1, max_bytes=1 << 20, wait=timedelta(seconds=1))
                return "set 'ack_timeout_seconds' to 2" in caplog.text

            await eventually(has_warned)


@pytest.mark.full
async def test_a_handler_that_takes_longer_than_the_brokers_ack_timeout_runs_once(
    short_consumer_timeout: RabbitmqCluster, broker: Broker, tmp_path: Path, name: str
) -> None:
    """C7: the broker would close the channel, and redeliver all its messages."""
    app = make_app(broker, tmp_path, partitions=1, ack_timeout_seconds=4)
    orders = app.topic(name, Order, key=lambda order: order.account)
    starts = Counter[int]()
    done = list[int]()

    @app.handler(orders, group="g", effects="repeatable", timeout=LEASE)
    async def slow(order: Order) -> None:
        starts[order.number] += 1
        if order.number == 0:
            await anyio.sleep(13)
            await eventually(lambda: len(done) == 30)  # the other keys are not blocked
        done.append(order.number)

    async with app, running_worker(app):
        await publish(app, name, range(40), accounts=4)
        await eventually(lambda: len(done) == 40)
        await publish(app, name, range(40, 60), accounts=4)
        await eventually(lambda: len(done) == 60)

    assert starts == Counter(range(60))
    first = [number for number in done if number % 4 == 0]
    assert first == sorted(first), "later messages of its key overtook it"


@pytest.mark.soak
async def test_a_retry_that_waits_longer_than_the_brokers_ack_timeout_keeps_its_place(
    short_consumer_timeout: RabbitmqCluster, settings: RabbitmqSettings
) -> None:
    """C6"""
    renewing_settings = settings.model_copy(update={"ack_timeout_seconds": 4.0})
    topic = await declare(renewing_settings, "g")
    async with open_publisher(renewing_settings) as publisher:
        await publisher.send([message(topic, f"{number}") for number in range(3)], deadline=deadline())
    async with open_subscription(renewing_settings, topic, "g", LEASE) as consumer:
        held = await take(consumer, 3)
        started = time.monotonic()
        assert not await consumer.settle([Retry(held[0], timedelta(seconds=11))])
        received = await take(consumer, 3)
        assert time.monotonic() - started > 10.9
        assert bodies(received) == [b"0", b"1", b"2"]
        assert not await consumer.settle([Ack(delivery) for delivery in received])

    assert await drain(settings, topic, 0) == []


@pytest.mark.soak
async def test_deliveries_outlast_the_ack_timeout_during_a_rebalance(
    short_consumer_timeout: RabbitmqCluster, settings: RabbitmqSettings
) -> None:
    """C7: both the deliveries and the waiting consumer's markers have to be renewed."""
    renewing_settings = settings.model_copy(update={"ack_timeout_seconds": 4.0})
    topic = await declare(renewing_settings, "g")
    async with open_publisher(renewing_settings) as publisher:
        batch = [message(topic, f"{number}", f"key {number}") for number in range(20)]  # on both partitions
        await publisher.send(batch, deadline=deadline())
    async with open_subscription(renewing_settings, topic, "g", LEASE) as first:
        held = await take(first, 20)
        assert all(first.may_start(delivery) for delivery in held)
        async with open_subscription(renewing_settings, topic, "g", LEASE) as second:
            for _ in range(14):
                received = await asyncio.gather(
                    *(
                        consumer.receive(20, max_bytes=1 << 20, wait=timedelta(seconds=1))
                        for consumer in (first, second)
                    )
                )
                assert received == [[], []]
            assert len(await first.extend(held)) == 20
            assert not await first.settle([Ack(delivery) for delivery in held])

    assert await drain(settings, topic, 0) == []


@pytest.mark.full
async def test_a_delivery_during_a_channel_renewal_acknowledges_no_other_message(
    settings: RabbitmqSettings, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """C1: its tag on the old channel identifies another message on the new channel."""
    renewing_settings = settings.model_copy(update={"ack_timeout_seconds": 4.0})
    topic = await declare(renewing_settings, "g")
    late = [message(topic, "late")]
    async with open_publisher(renewing_settings) as publisher:

        async def close_late(channel: Channel) -> None:
            if late:
                await publisher.send([late.pop()], deadline=deadline())
                await anyio.sleep(0.5)
            await close_channel(channel)

        monkeypatch.setattr("reliamq_rabbitmq.consuming.partition.close_channel", close_late)
        await publisher.send([message(topic, f"{number}") for number in range(3)], deadline=deadline())
        async with open_subscription(renewing_settings, topic, "g", LEASE) as consumer:
            held = await take(consumer, 3)
            assert all(consumer.may_start(delivery) for delivery in held)
            (late_delivery,) = await consumer.receive(1, max_bytes=1 << 20, wait=TIMEOUT)
            assert bodies([late_delivery]) == [b"late"]
            assert not await consumer.settle([Ack(late_delivery)])
            await anyio.sleep(1)
            assert len(await consumer.extend(held)) == 3

    assert sorted(incoming.body for incoming in await drain(settings, topic, 3)) == [b"0", b"1", b"2"]
    assert "lost" not in caplog.text


async def test_an_acknowledgement_during_a_channel_renewal_affects_no_other_message(
    settings: RabbitmqSettings, monkeypatch: pytest.MonkeyPatch
) -> None:
    """C1: the message is settled while earlier acknowledgements are still being sent on the old channel."""
    renewing_settings = settings.model_copy(update={"ack_timeout_seconds": 4.0})
    topic = await declare(renewing_settings, "g")
    async with open_publisher(renewing_settings) as publisher:
        await publisher.send([message(topic, f"{number}", "k") for number in range(4)], deadline=deadline())
    renew = Partition._renew
    acknowledge = Partition._acknowledge
    settling = list[asyncio.Task[Any]]()

    async def renew_marked(self: Partition, window: PartitionWindow) -> None:
        renewing = window.is_old(time.monotonic() - 2)
        monkeypatch.setattr(Partition, "_acknowledge", acknowledge_late if renewing and not settling else acknowledge)
        await renew(self, window)

    async def acknowledge_late(self: Partition, window: PartitionWindow) -> None:
        await acknowledge(self, window)
        settling.append(asyncio.create_task(consumer.settle([Ack(held[1])])))
        await anyio.sleep(0.1)

    async with open_subscription(renewing_settings, topic, "g", LEASE) as consumer:
        held = await take(consumer, 4)
        assert all(consumer.may_start(delivery) for delivery in held)
        assert not await consumer.settle([Ack(held[0])])
        monkeypatch.setattr(Partition, "_renew", renew_marked)
        while not settling:
            await consumer.receive(1, max_bytes=1 << 20, wait=timedelta(seconds=0.5))
        assert not await settling[0]
        await anyio.sleep(0.5)

    assert [incoming.body for incoming in await drain(settings, topic, 2)] == [b"2", b"3"]


@pytest.mark.soak
async def test_the_successor_of_a_crashed_consumer_keeps_an_idle_partition(
    short_consumer_timeout: RabbitmqCluster, settings: RabbitmqSettings, caplog: pytest.LogCaptureFixture
) -> None:
    """C2: unless it acknowledges its predecessor's ledger records, the broker closes its channel."""
    renewing_settings = settings.model_copy(update={"ack_timeout_seconds": 4.0})
    topic = await declare(renewing_settings, "g")
    async with open_connection(renewing_settings, "dying") as connection:
        for partition in range(renewing_settings.lanes):
            async with open_journal(
                connection, renewing_settings, ledger_queue(topic, "g", partition), lambda _: None
            ) as journal:
                await journal.write([(header_table([(OPEN, "dead")]), b"")], deadline=deadline())
    async with open_subscription(renewing_settings, topic, "g", LEASE) as consumer:
        await consumer.receive(1, max_bytes=1 << 20, wait=timedelta(seconds=12))

    assert "lost" not in caplog.text


@pytest.mark.full
async def test_messages_without_valid_attributes_are_delivered_unchanged(
    rabbitmq: RabbitmqCluster, settings: RabbitmqSettings, topic: str
) -> None:
    """C11: with missing, non-text or invalid headers, or with an empty body."""
    async with await aio_pika.connect(rabbitmq.amqp_url()) as connection:
        channel = await connection.channel()
        exchange = await channel.get_exchange(group_exchange(topic, "g"), ensure=False)
        external = [
            aio_pika.Message(b"plain"),
            aio_pika.Message(b"numbers", headers={"cloudEvents:id": 7, "n": [1, {"deep": True}], "none": None}),
            aio_pika.Message(b"broken", headers={"cloudEvents:id": "x", "cloudEvents:time": "yesterday"}),
            aio_pika.Message(b"", content_type="text/plain"),
        ]
        for sent in external:
            await exchange.publish(sent, "0.0.0.0.0.0")
    stored = await drain(settings, topic, len(external))

    assert sorted(incoming.body for incoming in stored) == [b"", b"broken", b"numbers", b"plain"]
    assert {incoming.type for incoming in stored} == {""}


@pytest.mark.full
async def test_an_idle_consumer_releases_its_partitions_and_a_busy_consumer_keeps_them(
    settings: RabbitmqSettings, topic: str
) -> None:
    """C2"""
    async with open_publisher(settings) as publisher:
        await publisher.send([message(topic, "held")], deadline=deadline())
        async with (
            open_subscription(settings, topic, "g", LEASE) as busy,
            open_subscription(settings, topic, "g", LEASE) as other,
        ):
            (held,) = await busy.receive(1, max_bytes=1 << 20, wait=TIMEOUT)
            await publisher.send([message(topic, f"{number}") for number in range(3)], deadline=deadline())
            assert not await other.receive(10, max_bytes=1 << 20, wait=timedelta(seconds=4)), "the key is in use"
            assert not await busy.settle([Ack(held)])
            received = await take(other, 3)
            assert bodies(received) == [b"0", b"1", b"2"]


async def test_receiving_for_an_undeclared_group_raises(settings: RabbitmqSettings, topic: str) -> None:
    async with open_subscription(settings, topic, "undeclared", LEASE) as consumer:
        with pytest.raises(BrokerUnavailable, match="not declared"):
            await consumer.receive(1, max_bytes=1 << 20, wait=TIMEOUT)
