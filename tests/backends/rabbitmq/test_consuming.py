"""Safe arrival on RabbitMQ, besides what all brokers are tested with (C2, C4, C6, C7, C8, C11)."""

from __future__ import annotations

import asyncio
import logging
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from pathlib import Path
from typing import Any

import aio_pika
import anyio
import pytest

from reliamq import Delivery, Reliamq, RetryAfter
from reliamq.parts.attempts import Attempts
from reliamq.spi import Ack, BrokerUnavailable, Retry, Unroutable
from reliamq.testing.harness import bodies
from reliamq_rabbitmq.catalog.dead_letters import open_dead_letters
from reliamq_rabbitmq.catalog.names import group_exchange, ledger_queue, share_queue
from reliamq_rabbitmq.consuming.ledger import OPEN
from reliamq_rabbitmq.consuming.share import Share
from reliamq_rabbitmq.consuming.subscription import open_subscription
from reliamq_rabbitmq.consuming.window import ShareWindow
from reliamq_rabbitmq.delays import DelayedRetry, DelayQueues
from reliamq_rabbitmq.publisher import open_publisher
from reliamq_rabbitmq.settings import RabbitmqSettings
from reliamq_rabbitmq.wire.channel import Channel
from reliamq_rabbitmq.wire.channel_pool import open_channel_pool
from reliamq_rabbitmq.wire.connection import close_channel, open_connection
from reliamq_rabbitmq.wire.frames import header_table
from reliamq_rabbitmq.wire.journal import open_journal
from tests.backends.all.test_consuming import count_runs
from tests.backends.rabbitmq.conftest import amqp_url, declare, delete_queue, drain, message, on_rabbitmq
from tests.support.broker_app import Broker, Order, make_app, publish, running_worker
from tests.support.servers.rabbitmq import RabbitmqCluster
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("rabbitmq")]

FOREVER = timedelta(minutes=10)


@pytest.fixture
def broker(rabbitmq: RabbitmqCluster) -> Broker:
    return on_rabbitmq(rabbitmq)


@pytest.fixture
def name() -> str:
    return f"consuming-{time.time_ns()}"


def attempts_app(broker: Broker, folder: Path, topic: str, wait: timedelta) -> tuple[Reliamq, list[tuple[int, int]]]:
    """Number 0 gives way twice."""
    app, attempts = make_app(broker, folder, partitions=1), list[tuple[int, int]]()
    orders = app.topic(topic, Order, key=lambda order: order.account)

    @app.handler(orders, group="g", effects="repeatable")
    async def handle(order: Order, delivery: Delivery) -> None:
        attempts.append((order.number, delivery.attempt))
        if order.number == 0 and delivery.attempt <= 2:
            raise RetryAfter(wait, reason="not yet", keep_order=False)

    return app, attempts


@pytest.mark.soak
async def test_what_gives_way_for_long_leaves_its_lane_and_comes_back_with_its_attempts(
    broker: Broker, tmp_path: Path, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """C4 C6"""
    monkeypatch.setattr("reliamq.parts.shares.LONG", timedelta(seconds=0.5))
    app, attempts = attempts_app(broker, tmp_path, name, timedelta(seconds=3.5))
    async with app:
        async with running_worker(app):
            began = time.monotonic()
            await publish(app, name, range(3), accounts=1)
            await eventually(lambda: len(attempts) == 3)
        async with running_worker(app):  # nobody worked meanwhile; the broker waited
            await eventually(lambda: len(attempts) == 5)
            assert time.monotonic() - began >= 7.0

    assert attempts == [(0, 1), (1, 1), (2, 1), (0, 2), (0, 3)]


async def test_long_waits_do_not_wait_for_one_another(
    settings: RabbitmqSettings, monkeypatch: pytest.MonkeyPatch
) -> None:
    """C6: a queue whose messages expire at different times would hand on the first one first."""
    monkeypatch.setattr("reliamq.parts.shares.LONG", timedelta(seconds=0.5))
    topic = await declare(settings, "g")
    waits = (60.0, 5.0, 3.2, 1.4)
    async with open_publisher(settings) as publisher:
        await publisher.send([message(topic, f"{wait}") for wait in waits], deadline=time.monotonic() + 10)
    came: list[tuple[float, float]] = []
    async with open_subscription(settings, topic, "g", FOREVER) as member:
        held = []
        while len(held) < len(waits):
            held += await member.receive(10, max_bytes=1 << 20, wait=FOREVER)
        began = time.monotonic()
        waiting = [Retry(one, timedelta(seconds=float(one.message.body)), keep_order=False) for one in held]
        assert not await member.settle(waiting)
        while len(came) < 3:
            for one in await member.receive(10, max_bytes=1 << 20, wait=FOREVER):
                came.append((float(one.message.body), time.monotonic() - began))
                assert one.failures == 1
                await member.settle([Ack(one)])

    assert [wait for wait, _ in came] == [1.4, 3.2, 5.0]
    assert all(wait <= waited for wait, waited in came), came


@pytest.mark.parametrize("keep_order", [True, False])
async def test_a_retry_waits_no_longer_because_the_clock_of_who_asked_for_it_was_wrong(
    settings: RabbitmqSettings, monkeypatch: pytest.MonkeyPatch, keep_order: bool
) -> None:
    """C6, also one that waits away from its lane."""
    monkeypatch.setattr("reliamq.parts.shares.LONG", timedelta(seconds=0.5))
    topic = await declare(settings, "g")
    async with open_publisher(settings) as publisher:
        await publisher.send([message(topic, "one")], deadline=time.monotonic() + 10)
    right = time.time
    monkeypatch.setattr(time, "time", lambda: right() + 3600)
    async with open_subscription(settings, topic, "g", FOREVER) as member:
        held = await member.receive(1, max_bytes=1 << 20, wait=FOREVER)
        assert not await member.settle([Retry(held[0], timedelta(seconds=2.5), keep_order=keep_order)])

    monkeypatch.setattr(time, "time", right)
    async with open_subscription(settings, topic, "g", FOREVER) as member:
        (again,) = await member.receive(1, max_bytes=1 << 20, wait=timedelta(seconds=30))
        assert again.failures == 1
        await member.settle([Ack(again)])


async def test_a_queue_that_is_deleted_under_a_worker_is_reported_and_declared_again(
    rabbitmq: RabbitmqCluster, broker: Broker, tmp_path: Path, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    """Never a silent idle."""
    app = make_app(broker, tmp_path, partitions=1)
    runs = count_runs(app, name)
    async with app, running_worker(app):
        await publish(app, name, range(10), accounts=3)
        await eventually(lambda: len(runs) == 10)
        with caplog.at_level(logging.ERROR, "reliamq.rabbitmq"):
            await delete_queue(rabbitmq, share_queue(name, "g", 0))
            await eventually(lambda: any("is gone" in record.getMessage() for record in caplog.records))
        await publish_once_routable(app, name, range(10, 20))
        await eventually(lambda: len(runs) == 20)
        await delete_queue(rabbitmq, ledger_queue(name, "g", 0))
        await publish(app, name, range(20, 30), accounts=3)
        await eventually(lambda: len(runs) == 30)

    queue = await anyio.to_thread.run_sync(rabbitmq.call, f"queues/%2F/{share_queue(name, 'g', 0).replace('/', '%2F')}")
    assert (queue["type"], queue["durable"], len(queue["members"])) == ("quorum", True, 3)


@pytest.mark.soak
async def test_a_queue_whose_end_the_broker_does_not_tell_is_missed_all_the_same(
    rabbitmq: RabbitmqCluster,
    broker: Broker,
    tmp_path: Path,
    name: str,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """On a busy broker a quarter of all deletions."""

    async def hear_nothing(_: Channel, __: object) -> None:
        pass

    monkeypatch.setattr(Channel, "_on_cancel_frame", hear_nothing)
    app = make_app(broker, tmp_path, partitions=1)
    runs = count_runs(app, name)
    async with app, running_worker(app):
        await publish(app, name, range(10), accounts=3)
        await eventually(lambda: len(runs) == 10)
        await delete_queue(rabbitmq, share_queue(name, "g", 0))
        await eventually(lambda: "is gone" in caplog.text)
        await publish_once_routable(app, name, range(10, 20))
        await eventually(lambda: len(runs) == 20)


async def publish_once_routable(app: Reliamq, topic: str, numbers: range) -> None:
    """Until the queue is there again, what would have gone into it is refused."""
    for number in numbers:
        with anyio.fail_after(20):
            while True:
                try:
                    await app.topics[topic].publish(Order(number=number, account="one"))
                    break
                except Unroutable:
                    await anyio.sleep(0.05)


async def test_late_retries_of_a_group_that_was_deleted_hold_up_no_other_and_become_dead_letters(
    settings: RabbitmqSettings, topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """C6 C5: the broker has no more than 32 in hand that it cannot hand on."""
    monkeypatch.setattr("reliamq.parts.shares.LONG", timedelta(seconds=0.5))
    second, gone = timedelta(seconds=1), f"gone-{time.time_ns()}"
    async with open_channel_pool(settings, "test") as link:
        ladder = DelayQueues(await link.get(time.monotonic() + 10), settings)
        lost = [DelayedRetry(message(gone, f"{n}"), "g", f"g@{gone}/0", Attempts(2), second) for n in range(40)]
        assert all(await ladder.postpone(lost))
        await anyio.sleep(3)  # they are all in its hands
    async with open_publisher(settings) as publisher:
        await publisher.send([message(topic, "late")], deadline=time.monotonic() + 10)
    async with open_subscription(settings, topic, "g", FOREVER) as member:
        (taken,) = await member.receive(1, max_bytes=1 << 20, wait=FOREVER)
        assert not await member.settle([Retry(taken, second, keep_order=False)])
        (again,) = await member.receive(1, max_bytes=1 << 20, wait=timedelta(seconds=60))
        assert (again.message.body, again.failures) == (b"late", 1)
        assert not await member.settle([Ack(again)])
    async with open_dead_letters(settings) as dead_letters:
        found = await dead_letters.find(topic=gone)
        assert {one.message.id: one.message for one in found} == {one.message.id: one.message for one in lost}
        assert {(one.group, one.attempts, one.position) for one in found} == {("g", 2, f"g@{gone}/0")}
        assert await dead_letters.remove(found) == 40


@contextmanager
def taking_back_after(rabbitmq: RabbitmqCluster, seconds: int) -> Iterator[None]:
    """The cluster takes back what is not acknowledged in that time."""

    def evaluate(seconds: int, tick: int) -> None:
        for setting, value in (("consumer_timeout", seconds), ("channel_tick_interval", tick)):
            rabbitmq.evaluate(f"rpc:multicall(application, set_env, [rabbit, {setting}, {value * 1000}])")

    evaluate(seconds, 1)
    try:
        yield
    finally:
        evaluate(1800, 60)


@pytest.fixture
def impatient(rabbitmq: RabbitmqCluster) -> Iterator[RabbitmqCluster]:
    """Workers are told four seconds."""
    with taking_back_after(rabbitmq, 8):
        yield rabbitmq


async def test_a_broker_that_takes_back_earlier_than_it_was_told_is_named_with_what_to_set(
    rabbitmq: RabbitmqCluster, settings: RabbitmqSettings, topic: str, caplog: pytest.LogCaptureFixture
) -> None:
    """C7: each handler that takes longer begins again and again."""
    caplog.set_level(logging.WARNING)
    with taking_back_after(rabbitmq, 2):
        async with open_subscription(settings, topic, "g", FOREVER) as member:
            with anyio.fail_after(60):
                while "set 'ack_timeout_seconds' to 2" not in caplog.text:
                    with suppress(BrokerUnavailable):
                        await member.receive(1, max_bytes=1 << 20, wait=timedelta(seconds=1))


async def test_a_handler_that_takes_longer_than_the_brokers_ack_timeout_runs_once(
    impatient: RabbitmqCluster, broker: Broker, tmp_path: Path, name: str
) -> None:
    """C7: the broker would close its channel, and deliver all that is in it again."""
    app = make_app(broker, tmp_path, partitions=1, ack_timeout_seconds=4)
    orders = app.topic(name, Order, key=lambda order: order.account)
    starts, done = Counter[int](), list[int]()

    @app.handler(orders, group="g", effects="repeatable", timeout=timedelta(seconds=60))
    async def slow(order: Order) -> None:
        starts[order.number] += 1
        await anyio.sleep(13 if order.number == 0 else 0)
        done.append(order.number)

    async with app, running_worker(app):
        await publish(app, name, range(40), accounts=4)
        await eventually(lambda: len(done) == 30)  # other keys go on
        await eventually(lambda: len(done) == 40)
        await publish(app, name, range(40, 60), accounts=4)
        await eventually(lambda: len(done) == 60)

    assert starts == Counter(range(60))
    first = [number for number in done if number % 4 == 0]
    assert first == sorted(first), "its key waited for it"


@pytest.mark.soak
async def test_a_retry_that_waits_longer_than_the_brokers_ack_timeout_keeps_its_place(
    impatient: RabbitmqCluster, settings: RabbitmqSettings
) -> None:
    """C6"""
    patient = settings.model_copy(update={"ack_timeout_seconds": 4.0})
    topic = await declare(patient, "g")
    async with open_publisher(patient) as publisher:
        await publisher.send([message(topic, f"{number}") for number in range(3)], deadline=time.monotonic() + 10)
    async with open_subscription(patient, topic, "g", FOREVER) as member:
        held = list(await member.receive(3, max_bytes=1 << 20, wait=FOREVER))
        while len(held) < 3:
            held += await member.receive(3 - len(held), max_bytes=1 << 20, wait=FOREVER)
        began = time.monotonic()
        assert not await member.settle([Retry(held[0], timedelta(seconds=11))])
        came = []
        while len(came) < 3:
            came += await member.receive(3, max_bytes=1 << 20, wait=timedelta(seconds=1))
        assert time.monotonic() - began > 10.9
        assert bodies(came) == [b"0", b"1", b"2"]
        assert not await member.settle([Ack(one) for one in came])

    assert await drain(settings, topic, 0) == []


@pytest.mark.soak
async def test_what_takes_longer_than_the_brokers_ack_timeout_is_kept_while_its_lane_is_wanted_elsewhere(
    impatient: RabbitmqCluster, settings: RabbitmqSettings
) -> None:
    """C7: neither they nor what who waits for the lane sends may grow old."""
    patient = settings.model_copy(update={"ack_timeout_seconds": 4.0})
    topic = await declare(patient, "g")
    async with open_publisher(patient) as publisher:
        batch = [message(topic, f"{number}", f"key {number}") for number in range(20)]  # on both lanes
        await publisher.send(batch, deadline=time.monotonic() + 10)
    async with open_subscription(patient, topic, "g", FOREVER) as first:
        held: list[Delivery] = []
        while len(held) < 20:
            held += await first.receive(20, max_bytes=1 << 20, wait=FOREVER)
        assert all(first.may_start(one) for one in held)
        async with open_subscription(patient, topic, "g", FOREVER) as second:
            for _ in range(14):
                came = await asyncio.gather(
                    *(one.receive(20, max_bytes=1 << 20, wait=timedelta(seconds=1)) for one in (first, second))
                )
                assert came == [[], []]
            assert len(await first.extend(held)) == 20
            assert not await first.settle([Ack(one) for one in held])

    assert await drain(settings, topic, 0) == []


async def test_what_comes_while_a_lane_is_renewed_acknowledges_nothing_else(
    settings: RabbitmqSettings, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """C1: its number on the old channel was acknowledged on the new one, where it was another message's."""
    patient = settings.model_copy(update={"ack_timeout_seconds": 4.0})
    topic = await declare(patient, "g")
    late = [message(topic, "late")]
    async with open_publisher(patient) as publisher:

        async def close_late(channel: Channel) -> None:
            if late:
                await publisher.send([late.pop()], deadline=time.monotonic() + 10)
                await anyio.sleep(0.5)
            await close_channel(channel)

        monkeypatch.setattr("reliamq_rabbitmq.consuming.share.close_channel", close_late)
        await publisher.send([message(topic, f"{number}") for number in range(3)], deadline=time.monotonic() + 10)
        async with open_subscription(patient, topic, "g", FOREVER) as member:
            held: list[Delivery] = []
            while len(held) < 3:
                held += await member.receive(3, max_bytes=1 << 20, wait=FOREVER)
            assert all(member.may_start(one) for one in held)
            (quick,) = await member.receive(1, max_bytes=1 << 20, wait=FOREVER)
            assert bodies([quick]) == [b"late"]
            assert not await member.settle([Ack(quick)])
            await anyio.sleep(1)
            assert len(await member.extend(held)) == 3

    assert sorted(one.body for one in await drain(settings, topic, 3)) == [b"0", b"1", b"2"]
    assert "lost" not in caplog.text


async def test_what_ends_while_a_lane_is_renewed_acknowledges_nothing_else(
    settings: RabbitmqSettings, monkeypatch: pytest.MonkeyPatch
) -> None:
    """C1: as above, where the broker takes its time to hear of what had ended before."""
    patient = settings.model_copy(update={"ack_timeout_seconds": 4.0})
    topic = await declare(patient, "g")
    async with open_publisher(patient) as publisher:
        await publisher.send([message(topic, f"{number}", "k") for number in range(4)], deadline=time.monotonic() + 10)
    renew, acknowledge, settling = Share._renew, Share._acknowledge, list[asyncio.Task[Any]]()

    async def renew_marked(self: Share, window: ShareWindow) -> None:
        renewing = window.is_old(time.monotonic() - 2)
        monkeypatch.setattr(Share, "_acknowledge", acknowledge_late if renewing and not settling else acknowledge)
        await renew(self, window)

    async def acknowledge_late(self: Share, window: ShareWindow) -> None:
        await acknowledge(self, window)
        settling.append(asyncio.create_task(member.settle([Ack(held[1])])))
        await anyio.sleep(0.1)

    async with open_subscription(patient, topic, "g", FOREVER) as member:
        held: list[Delivery] = []
        while len(held) < 4:
            held += await member.receive(4, max_bytes=1 << 20, wait=FOREVER)
        assert all(member.may_start(one) for one in held)
        assert not await member.settle([Ack(held[0])])
        monkeypatch.setattr(Share, "_renew", renew_marked)
        while not settling:
            await member.receive(1, max_bytes=1 << 20, wait=timedelta(seconds=0.5))
        assert not await settling[0]
        await anyio.sleep(0.5)

    assert [one.body for one in await drain(settings, topic, 2)] == [b"2", b"3"]


@pytest.mark.soak
async def test_a_member_that_took_over_from_a_dead_one_keeps_an_idle_lane(
    impatient: RabbitmqCluster, settings: RabbitmqSettings, caplog: pytest.LogCaptureFixture
) -> None:
    """C2: what the dead one had left in the lane's ledger was never acknowledged, and the broker closed its channel."""
    patient = settings.model_copy(update={"ack_timeout_seconds": 4.0})
    topic = await declare(patient, "g")
    async with open_connection(patient, "dying") as connection:
        for lane in range(patient.lanes):
            async with open_journal(connection, patient, ledger_queue(topic, "g", lane), lambda _: None) as journal:
                await journal.write([(header_table([(OPEN, "dead")]), b"")], deadline=time.monotonic() + 10)
    async with open_subscription(patient, topic, "g", FOREVER) as member:
        await member.receive(1, max_bytes=1 << 20, wait=timedelta(seconds=12))

    assert "lost" not in caplog.text


async def test_what_others_wrote_is_delivered_as_it_is(
    rabbitmq: RabbitmqCluster, settings: RabbitmqSettings, topic: str
) -> None:
    """C11: without reliamq's headers, with headers that are no text, with nothing at all."""
    async with await aio_pika.connect(amqp_url(rabbitmq)) as connection:
        channel = await connection.channel()
        exchange = await channel.get_exchange(group_exchange(topic, "g"), ensure=False)
        foreign = [
            aio_pika.Message(b"plain"),
            aio_pika.Message(b"numbers", headers={"cloudEvents:id": 7, "n": [1, {"deep": True}], "none": None}),
            aio_pika.Message(b"broken", headers={"cloudEvents:id": "x", "cloudEvents:time": "yesterday"}),
            aio_pika.Message(b"", content_type="text/plain"),
        ]
        for one in foreign:
            await exchange.publish(one, "0.0.0.0.0.0")
    stored = await drain(settings, topic, len(foreign))

    assert sorted(one.body for one in stored) == [b"", b"broken", b"numbers", b"plain"]
    assert {one.type for one in stored} == {""}


async def test_an_idle_member_leaves_its_lanes_to_others_and_a_busy_one_keeps_them(
    settings: RabbitmqSettings, topic: str
) -> None:
    """C2"""
    async with open_publisher(settings) as publisher:
        await publisher.send([message(topic, "held")], deadline=time.monotonic() + 10)
        async with (
            open_subscription(settings, topic, "g", FOREVER) as busy,
            open_subscription(settings, topic, "g", FOREVER) as other,
        ):
            (held,) = await busy.receive(1, max_bytes=1 << 20, wait=FOREVER)
            await publisher.send([message(topic, f"{number}") for number in range(3)], deadline=time.monotonic() + 10)
            assert not await other.receive(10, max_bytes=1 << 20, wait=timedelta(seconds=4)), "its key is at work"
            assert not await busy.settle([Ack(held)])
            came = await other.receive(10, max_bytes=1 << 20, wait=timedelta(seconds=20))
            assert bodies(came) == [b"0", b"1", b"2"]


async def test_a_group_that_is_not_declared_is_said_to_whoever_receives(settings: RabbitmqSettings, topic: str) -> None:
    async with open_subscription(settings, topic, "nobody", FOREVER) as member:
        with pytest.raises(BrokerUnavailable, match="not declared"):
            await member.receive(1, max_bytes=1 << 20, wait=timedelta(seconds=10))
