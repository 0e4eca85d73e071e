"""Network failures and frozen brokers neither lose messages nor block callers forever (P2 P5)."""

from __future__ import annotations

import asyncio
import gc
import time
import uuid
from collections import Counter
from collections.abc import Sequence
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
from tests.support.tiers import full
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("kafka")]


@pytest.fixture
def proxied(kafka: KafkaCluster) -> KafkaSettings:
    return read_settings(kafka.proxied_url, kafka.options)


async def send_until_confirmed(publisher: Publisher, batch: Sequence[Message]) -> None:
    """Resend unconfirmed messages with the same ids, as the core does."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while batch:
        assert time.monotonic() < deadline, "not confirmed in time"
        outcomes = await publisher.send(batch, deadline=time.monotonic() + 5)
        assert not any(isinstance(outcome, Rejection) and outcome.reason.judges_message for outcome in outcomes), (
            outcomes
        )
        batch = [sent for sent, outcome in zip(batch, outcomes, strict=True) if not isinstance(outcome, Confirmation)]


async def check_log(settings: KafkaSettings, topic: str, batches: int) -> None:
    """Check that each of eight keys has all its messages in order. Messages in doubt may be duplicated."""
    stored: list[ConsumerRecord] = []

    async def is_complete() -> bool:
        stored[:] = [record for partition in await log_of(settings, topic) for record in partition]
        return len({record.value for record in stored}) >= 8 * batches

    await eventually(is_complete)  # a resumed broker briefly acts as the leader of an outdated log
    for key in range(8):
        bodies = [record.value for record in stored if record.key == f"key {key}".encode()]
        assert list(dict.fromkeys(bodies)) == [f"{number:02}-{key}".encode() for number in range(batches)]


async def test_connections_cut_during_responses_cause_no_loss_or_reordering(
    settings: KafkaSettings, proxied: KafkaSettings, proxies: Sequence[Proxy]
) -> None:
    """P1 P5"""
    topic = await create_topic(settings)
    async with open_publisher(proxied) as publisher:
        for number in range(40):
            if number % 4 == 1:
                proxies[number // 4 % len(proxies)].cut_after(7 * number % 60)
            await send_until_confirmed(
                publisher, [message(topic, f"{number:02}-{key}", f"key {key}") for key in range(8)]
            )

    await check_log(settings, topic, batches=40)


async def test_lost_responses_leave_messages_in_doubt_until_the_network_recovers(
    settings: KafkaSettings, proxied: KafkaSettings, proxies: Sequence[Proxy]
) -> None:
    """P2"""
    topic = await create_topic(settings)
    async with open_publisher(proxied) as publisher:
        await send_until_confirmed(publisher, [message(topic, "first", f"k{number}") for number in range(6)])
        for proxy in proxies:
            proxy.drop("down")
        batch = [message(topic, "second", f"k{number}") for number in range(6)]
        outcomes = await publisher.send(batch, deadline=time.monotonic() + 2)
        assert {type(outcome) for outcome in outcomes} == {InDoubt}

        for proxy in proxies:
            proxy.heal()
        await send_until_confirmed(publisher, batch)

    bodies = Counter(record.value for partition in await log_of(settings, topic) for record in partition)
    assert bodies[b"first"] == 6
    assert bodies[b"second"] >= 6


@pytest.mark.full
async def test_a_disconnected_consumer_starts_no_handler_after_its_session_timeout(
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
        await eventually(lambda: not subscription.joined)
        for proxy in proxies:
            proxy.heal()


@pytest.mark.full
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
async def test_publishing_continues_without_loss_while_a_broker_is_frozen(
    breakable_kafka: KafkaCluster, settings: KafkaSettings
) -> None:
    """P1 P5: the broker keeps its connections but does not respond, so the others elect new leaders."""
    topic = await create_topic(settings)
    async with open_publisher(settings) as publisher:
        for number in range(20):
            if number == 5:
                breakable_kafka.brokers[0].pause()
            if number == 15:
                breakable_kafka.brokers[0].resume()
            await send_until_confirmed(
                publisher, [message(topic, f"{number:02}-{key}", f"key {key}") for key in range(8)]
            )

    await check_log(settings, topic, batches=20)


@pytest.mark.full
async def test_a_worker_whose_connections_are_cut_handles_everything_in_order(
    kafka: KafkaCluster, proxies: Sequence[Proxy], tmp_path: Path
) -> None:
    """C1 C3"""
    topic = f"network-{uuid.uuid4()}"
    app = make_app(on_kafka(kafka), tmp_path, partitions=3)
    proxied_app = make_app(on_kafka(kafka), tmp_path, partitions=3, url=kafka.proxied_url)
    handled: list[tuple[str, int]] = []
    orders = proxied_app.topic(topic, Order, key=lambda order: order.account)
    app.topic(topic, Order, key=lambda order: order.account, groups=["g"])

    @proxied_app.handler(orders, group="g", effects="repeatable", concurrency=8)
    async def handle(order: Order) -> None:
        handled.append((order.account, order.number))
        await anyio.sleep(0.002)

    async with app, proxied_app, running_worker(proxied_app), anyio.create_task_group() as tasks:
        tasks.start_soon(publish, app, topic, range(600), 12)
        for cut in range(8):
            await anyio.sleep(0.5)
            proxies[cut % 3].cut_after(11 * cut)
        await eventually(lambda: len(set(handled)) == 600)

    for account in {account for account, _ in handled}:
        numbers = list(dict.fromkeys(number for other, number in handled if other == account))
        assert numbers == sorted(numbers)


@pytest.mark.soak
async def test_a_publisher_that_is_closed_while_replicas_are_missing_leaves_nothing_running(
    breakable_kafka: KafkaCluster, settings: KafkaSettings
) -> None:
    """P7: aiokafka would wait for the replicas forever, and write when they return."""
    topic = await create_topic(settings)
    before = asyncio.all_tasks()
    async with open_publisher(settings) as publisher:
        await send_until_confirmed(publisher, [message(topic, "before")])
        for broker in breakable_kafka.brokers[1:]:
            broker.kill()
        outcomes: Sequence[Outcome] = await publisher.send([message(topic, "in doubt")], deadline=time.monotonic() + 2)
        assert [type(outcome) for outcome in outcomes] == [InDoubt]

    await eventually(lambda: asyncio.all_tasks() <= before)


@pytest.mark.parametrize("seconds", [0.001, 0.004, *full(0.0, 0.002, 0.006, 0.01, 0.02, 0.04)])
@pytest.mark.usefixtures("kafka_connections_closed")
async def test_cancelling_a_connection_attempt_leaks_no_connection(settings: KafkaSettings, seconds: float) -> None:
    """An unclosed connection causes a ResourceWarning, which fails the test."""
    for open_client in (open_admin, open_consumer, open_producers):
        with anyio.move_on_after(seconds):
            async with open_client(settings):
                pass
    await anyio.sleep(0.2)
    gc.collect()


@pytest.mark.parametrize("milliseconds", [4, 20, *full(0, 1, 2, 6, 8, 10, 15, 30, 50, 100)])
@pytest.mark.usefixtures("kafka_connections_closed")
async def test_cancelling_a_group_join_leaks_no_connection(settings: KafkaSettings, milliseconds: int) -> None:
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
            async with open_delay_consumer(admin, settings, topic, forward):
                pass
    await anyio.sleep(0.2)
    gc.collect()


async def forward(records: object) -> object:
    raise AssertionError("there is nothing to forward")
