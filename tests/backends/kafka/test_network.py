"""The network fails between a client and its cluster, or a broker freezes: nothing is lost, nobody hangs (P2 P5)."""

from __future__ import annotations

import asyncio
import gc
import time
import uuid
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from datetime import timedelta
from pathlib import Path

import anyio
import pytest
from aiokafka import ConsumerRecord, TopicPartition

from reliamq.spi import Confirmation, InDoubt, Message, Outcome, Publisher, Rejection, TellsJoined
from reliamq_kafka.backend import KafkaBackend
from reliamq_kafka.consuming.membership import Membership
from reliamq_kafka.delays.consumer import open_delay_consumer
from reliamq_kafka.publisher import open_publisher
from reliamq_kafka.settings import KafkaSettings, read_settings
from reliamq_kafka.wire.admin import open_admin
from reliamq_kafka.wire.consumers import open_consumer
from reliamq_kafka.wire.producers import open_producers
from tests.backends.kafka.conftest import create_topic, log_of, message
from tests.backends.kafka.test_membership import receive
from tests.support.broker_app import Order, make_app, publish, running_worker
from tests.support.brokers import on_kafka
from tests.support.servers.kafka import KafkaCluster
from tests.support.servers.proxy import Proxy
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("kafka")]


@pytest.fixture
def proxies(kafka: KafkaCluster) -> Iterator[Sequence[Proxy]]:
    """One before each broker."""
    with ExitStack() as stack:
        yield [stack.enter_context(Proxy(ports.proxied, ports.behind)) for ports in kafka.ports]


@pytest.fixture
def proxied(kafka: KafkaCluster) -> KafkaSettings:
    return read_settings(kafka.proxied_url, {"request_timeout_seconds": 3})


async def send_until_confirmed(publisher: Publisher, batch: Sequence[Message], seconds: float = 60) -> None:
    """As the core does: what is not confirmed is sent again, with its id."""
    deadline = time.monotonic() + seconds
    while batch:
        assert time.monotonic() < deadline, "not confirmed in time"
        outcomes = await publisher.send(batch, deadline=time.monotonic() + 5)
        assert not any(isinstance(one, Rejection) and one.reason.judges_message for one in outcomes), outcomes
        batch = [one for one, outcome in zip(batch, outcomes, strict=True) if not isinstance(outcome, Confirmation)]


async def check_log(settings: KafkaSettings, topic: str, waves: int) -> None:
    """Each of eight keys has all its waves, in order of their first coming: what was in doubt may be there twice."""
    stored: list[ConsumerRecord] = []
    # A broker that was frozen still takes itself for the leader for a moment, and lacks some
    with anyio.move_on_after(30):
        while len({record.value for record in stored}) < 8 * waves:
            stored = [record for partition in await log_of(settings, topic) for record in partition]
            await anyio.sleep(0.2)
    for each in range(8):
        bodies = [record.value for record in stored if record.key == f"key {each}".encode()]
        assert list(dict.fromkeys(bodies)) == [f"{number:02}-{each}".encode() for number in range(waves)]


async def test_connections_that_are_cut_in_the_middle_of_answers_cost_no_message_and_no_order(
    settings: KafkaSettings, proxied: KafkaSettings, proxies: Sequence[Proxy]
) -> None:
    """P1 P5"""
    topic = await create_topic(settings)
    async with open_publisher(proxied) as publisher:
        for number in range(40):
            if number % 4 == 1:
                proxies[number // 4 % 3].cut_after(7 * number % 60)
            await send_until_confirmed(
                publisher, [message(topic, f"{number:02}-{each}", f"key {each}") for each in range(8)]
            )

    await check_log(settings, topic, waves=40)


async def test_while_nothing_comes_back_callers_are_told_by_their_deadline_and_then_it_goes_on(
    settings: KafkaSettings, proxied: KafkaSettings, proxies: Sequence[Proxy]
) -> None:
    """P2"""
    topic = await create_topic(settings)
    async with open_publisher(proxied) as publisher:
        await send_until_confirmed(publisher, [message(topic, "first", f"k{number}") for number in range(6)])
        for proxy in proxies:
            proxy.drop("down")
        batch = [message(topic, "second", f"k{number}") for number in range(6)]
        began = time.monotonic()
        outcomes = await publisher.send(batch, deadline=began + 2)
        assert time.monotonic() - began < 8
        assert {type(one) for one in outcomes} == {InDoubt}

        for proxy in proxies:
            proxy.heal()
        await send_until_confirmed(publisher, batch)

    bodies = Counter(record.value for partition in await log_of(settings, topic) for record in partition)
    assert bodies[b"first"] == 6
    assert bodies[b"second"] >= 6


async def test_a_worker_that_is_cut_off_starts_nothing_once_its_partitions_may_be_somebody_elses(
    settings: KafkaSettings, proxied: KafkaSettings, proxies: Sequence[Proxy]
) -> None:
    """C3"""
    topic = await create_topic(settings)
    async with open_publisher(settings) as publisher:
        await send_until_confirmed(publisher, [message(topic, "held", f"k{number}") for number in range(6)])
    backend = KafkaBackend(proxied.url, {"session_timeout_seconds": 6, "request_timeout_seconds": 3})
    async with backend.subscription(topic, "g", lease=timedelta(seconds=60)) as subscription:
        first, *held = await receive(subscription, 6)
        assert subscription.may_start(first)

        for proxy in proxies:
            proxy.blackhole()
        await anyio.sleep(6.5)

        assert not any(subscription.may_start(delivery) for delivery in held)
        assert isinstance(subscription, TellsJoined)
        await eventually(lambda: not subscription.joined, seconds=30)
        for proxy in proxies:
            proxy.heal()


async def test_a_commit_that_fails_after_its_caller_was_cancelled_is_not_an_unhandled_error(
    settings: KafkaSettings, proxied: KafkaSettings, proxies: Sequence[Proxy]
) -> None:
    """The test runner fails a test if an exception reaches the event loop's handler."""
    partition = TopicPartition(await create_topic(settings), 0)

    async with open_consumer(proxied, f"group-{uuid.uuid4()}") as consumer:
        consumer.assign([partition])
        await consumer.commit({partition: 0})

        for proxy in proxies:
            proxy.blackhole()
        with anyio.move_on_after(0.2):
            await consumer.commit({partition: 0})

        for proxy in proxies:
            proxy.heal()
        await consumer.commit({partition: 0})

    gc.collect()


@pytest.mark.soak
async def test_a_frozen_broker_holds_up_nobody_for_long_and_loses_nothing(
    breakable_kafka: KafkaCluster, settings: KafkaSettings
) -> None:
    """P1 P5: it holds its connections and answers nothing; the others elect leaders without it."""
    topic = await create_topic(settings)
    async with open_publisher(settings) as publisher:
        for number in range(20):
            if number == 5:
                breakable_kafka.brokers[0].pause()
            if number == 15:
                breakable_kafka.brokers[0].resume()
            await send_until_confirmed(
                publisher, [message(topic, f"{number:02}-{each}", f"key {each}") for each in range(8)]
            )

    await check_log(settings, topic, waves=20)


async def test_a_worker_whose_connections_are_cut_handles_everything_in_order(
    kafka: KafkaCluster, proxies: Sequence[Proxy], tmp_path: Path
) -> None:
    """C1 C3"""
    topic = f"network-{uuid.uuid4()}"
    app = make_app(on_kafka(kafka), tmp_path, partitions=3)
    distant = make_app(on_kafka(kafka), tmp_path, partitions=3, url=kafka.proxied_url)
    handled: list[tuple[str, int]] = []
    orders = distant.topic(topic, Order, key=lambda order: order.account)
    app.topic(topic, Order, key=lambda order: order.account, groups=["g"])

    @distant.handler(orders, group="g", effects="repeatable", concurrency=8)
    async def handle(order: Order) -> None:
        handled.append((order.account, order.number))
        await anyio.sleep(0.002)

    async with app, distant, running_worker(distant), anyio.create_task_group() as tasks:
        tasks.start_soon(publish, app, topic, range(600), 12)
        for round in range(8):
            await anyio.sleep(0.5)
            proxies[round % 3].cut_after(11 * round)
        await eventually(lambda: len(set(handled)) == 600, seconds=90)

    for account in {account for account, _ in handled}:
        numbers = list(dict.fromkeys(number for other, number in handled if other == account))
        assert numbers == sorted(numbers)


@pytest.mark.soak
async def test_a_publisher_that_is_closed_while_replicas_are_missing_leaves_nothing_running(
    breakable_kafka: KafkaCluster, settings: KafkaSettings
) -> None:
    """P7: its client would wait for them for ever, and write when they are back."""
    topic = await create_topic(settings)
    before = asyncio.all_tasks()
    async with open_publisher(settings) as publisher:
        await send_until_confirmed(publisher, [message(topic, "before")])
        for broker in breakable_kafka.brokers[1:]:
            broker.kill()
        outcomes: Sequence[Outcome] = await publisher.send([message(topic, "in doubt")], deadline=time.monotonic() + 2)
        assert [type(one) for one in outcomes] == [InDoubt]
        began = time.monotonic()
    assert time.monotonic() - began < 25

    await eventually(lambda: asyncio.all_tasks() <= before, seconds=30)


@pytest.mark.parametrize("seconds", [0.0, 0.001, 0.002, 0.004, 0.006, 0.01, 0.02, 0.04])
async def test_connecting_that_is_cancelled_anywhere_leaves_no_connection_behind(
    settings: KafkaSettings, seconds: float
) -> None:
    """A connection that nobody closed is a warning, and an error here."""
    for open_one in (open_admin, open_consumer, open_producers):
        with anyio.move_on_after(seconds):
            async with open_one(settings):
                pass
    await anyio.sleep(0.2)
    gc.collect()


@pytest.mark.parametrize("milliseconds", [0, 1, 2, 4, 6, 8, 10, 15, 20, 30, 50, 100])
async def test_a_member_that_is_cancelled_anywhere_while_it_joins_leaves_no_connection_behind(
    settings: KafkaSettings, milliseconds: int
) -> None:
    topic = await create_topic(settings)
    async with open_admin(settings) as admin:
        membership = Membership(admin, settings, topic, "g")
        committing = asyncio.create_task(membership.commits.run())
        joining = asyncio.create_task(membership.join())
        await asyncio.sleep(milliseconds / 1000)
        joining.cancel()
        await asyncio.wait({joining})
        committing.cancel()
        with anyio.move_on_after(milliseconds / 1000):
            async with open_delay_consumer(admin, settings, topic, carry):
                pass
    await anyio.sleep(0.2)
    gc.collect()


async def carry(records: object) -> object:
    raise AssertionError("there is nothing to carry")
