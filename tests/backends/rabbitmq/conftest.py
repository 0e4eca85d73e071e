"""Fixtures and helpers for the tests of the RabbitMQ backend."""

from __future__ import annotations

import asyncio
import time
import uuid
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta
from typing import Any
from urllib.parse import quote

import aio_pika
import anyio
import pytest

from reliamq.publishing import ConfirmingPublisher
from reliamq.spi import (
    Ack,
    BrokerUnavailable,
    Delivery,
    Finding,
    GroupSpec,
    Message,
    Rejected,
    Subscription,
    TopicSpec,
    Unconfirmed,
)
from reliamq_rabbitmq.consuming.subscription import open_subscription
from reliamq_rabbitmq.publisher import open_publisher
from reliamq_rabbitmq.settings import RabbitmqSettings, read_settings
from reliamq_rabbitmq.storage import RabbitmqStorage, open_storage
from tests.backends.rabbitmq.passive_declares import SUFFICIENT_PERMISSIONS, imitate_version
from tests.support.servers.rabbitmq import RabbitmqCluster
from tests.support.timeouts import TIMEOUT_SECONDS

PARTITIONS = 2
LEASE = timedelta(minutes=10)
TIMEOUT = timedelta(seconds=TIMEOUT_SECONDS)


@pytest.fixture
def rabbitmq(rabbitmq: RabbitmqCluster, monkeypatch: pytest.MonkeyPatch) -> RabbitmqCluster:
    """After a group is declared or deleted, wait until all nodes know it, instead of reliamq's two seconds."""
    declare_topics = RabbitmqStorage.declare

    async def declare_and_synchronize(storage: RabbitmqStorage, topics: Sequence[TopicSpec]) -> Sequence[Finding]:
        findings = await declare_topics(storage, topics)
        await anyio.to_thread.run_sync(rabbitmq.synchronize)
        return findings

    monkeypatch.setattr("reliamq_rabbitmq.catalog.propagation.BINDING_PROPAGATION_SECONDS", 0)
    monkeypatch.setattr(
        "reliamq_rabbitmq.groups.deletion.wait_for_other_nodes",
        lambda _: anyio.to_thread.run_sync(rabbitmq.synchronize),
    )
    monkeypatch.setattr(RabbitmqStorage, "declare", declare_and_synchronize)
    return rabbitmq


@pytest.fixture(params=["installed", *SUFFICIENT_PERMISSIONS])
def version(request: pytest.FixtureRequest, rabbitmq: RabbitmqCluster, monkeypatch: pytest.MonkeyPatch) -> str:
    """Each way in which RabbitMQ checks the permissions for a passive declare."""
    if request.param != "installed":
        imitate_version(request.param, rabbitmq, monkeypatch)
    return request.param


def settings_for(cluster: RabbitmqCluster, url: str | None = None, **options: object) -> RabbitmqSettings:
    section = {**cluster.options, "partitions": PARTITIONS, "request_timeout_seconds": 60, **options}
    return read_settings(url or cluster.url, section)


@pytest.fixture
def settings(rabbitmq: RabbitmqCluster) -> RabbitmqSettings:
    return settings_for(rabbitmq)


async def declare(settings: RabbitmqSettings, *groups: str, **fields: Any) -> str:
    """Declare a new topic, and return its name."""
    topic = f"test-{uuid.uuid4()}"
    async with open_storage(settings) as storage:
        await storage.declare([TopicSpec(topic, tuple(GroupSpec(group) for group in groups), **fields)])
    return topic


@pytest.fixture
async def topic(settings: RabbitmqSettings) -> str:
    """A topic with the group `g`."""
    return await declare(settings, "g")


def message(topic: str, text: str, key: str | None = "k", **fields: Any) -> Message:
    values: dict[str, Any] = {"id": str(uuid.uuid4()), "type": "Order", "source": "tests", "time": datetime.now(UTC)}
    return Message(topic, text.encode(), key=None if key is None else key.encode(), **{**values, **fields})


def deadline() -> float:
    """Return a deadline that only a hanging request reaches."""
    return time.monotonic() + TIMEOUT_SECONDS


@asynccontextmanager
async def publishing(settings: RabbitmqSettings) -> AsyncIterator[ConfirmingPublisher]:
    """Run the publisher that applications use, which batches and retries."""
    async with open_publisher(settings) as sender, anyio.create_task_group() as tasks:
        publisher = ConfirmingPublisher(sender)
        tasks.start_soon(publisher.run)
        yield publisher
        tasks.cancel_scope.cancel()


async def outcome_of(publisher: ConfirmingPublisher, outgoing: Message, within: timedelta = TIMEOUT) -> str:
    """Publish a message, and return `confirmed` or the name of the error."""
    try:
        await publisher.publish(outgoing, deadline=within)
    except (Rejected, Unconfirmed) as error:
        return type(error).__name__
    return "confirmed"


async def outcomes_of(publisher: ConfirmingPublisher, batch: list[Message], within: timedelta = TIMEOUT) -> list[str]:
    """Publish each message from its own task."""
    return await asyncio.gather(*[outcome_of(publisher, outgoing, within) for outgoing in batch])


async def take(consumer: Subscription, count: int) -> list[Delivery]:
    """Receive at least `count` deliveries, without settling them."""
    taken: list[Delivery] = []
    with anyio.fail_after(TIMEOUT_SECONDS):
        while len(taken) < count:
            taken += await consumer.receive(1000, max_bytes=1 << 30, wait=TIMEOUT)
    return taken


async def drain(settings: RabbitmqSettings, topic: str, at_least: int, *, idle: float = 0.25) -> Sequence[Message]:
    """Acknowledge and return the messages of group `g`: `at_least` distinct ones, then more until a pause of `idle`."""
    taken: list[Message] = []
    async with open_subscription(settings, topic, "g", LEASE) as consumer:
        while True:
            distinct = len({(stored.id, stored.body) for stored in taken})  # retries leave duplicates
            wait = timedelta(seconds=idle) if distinct >= at_least else TIMEOUT
            try:
                deliveries = await consumer.receive(1000, max_bytes=1 << 30, wait=wait)
            except BrokerUnavailable:  # the broker has just restarted
                await anyio.sleep(0.5)
                continue

            if not deliveries:
                return taken
            await consumer.settle([Ack(delivery) for delivery in deliveries])
            taken += [delivery.message for delivery in deliveries]


def bodies(messages: Sequence[Message]) -> Counter[bytes]:
    return Counter(stored.body for stored in messages)


def describe_queue(cluster: RabbitmqCluster, name: str) -> dict[str, Any]:
    return cluster.call(f"queues/{cluster.virtual_host}/{quote(name, safe='')}")


async def delete_exchange(cluster: RabbitmqCluster, name: str) -> None:
    async with await aio_pika.connect(cluster.amqp_url()) as connection:
        await (await connection.channel()).exchange_delete(name)
    cluster.synchronize()


async def delete_queue(cluster: RabbitmqCluster, name: str) -> None:
    async with await aio_pika.connect(cluster.amqp_url()) as connection:
        await (await connection.channel()).queue_delete(name)
    cluster.synchronize()
