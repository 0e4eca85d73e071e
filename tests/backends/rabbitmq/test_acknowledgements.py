"""Acknowledgements survive the closing of their channel, even if the queue is slow to apply them (C8)."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import AsyncExitStack, contextmanager

import pytest

from reliamq.spi import Ack
from reliamq_rabbitmq.catalog.names import partition_queue
from reliamq_rabbitmq.consuming.subscription import open_subscription
from reliamq_rabbitmq.publisher import open_publisher
from reliamq_rabbitmq.settings import RabbitmqSettings
from tests.backends.rabbitmq.conftest import LEASE, deadline, declare, drain, message, settings_for, take
from tests.backends.rabbitmq.test_network import alarm
from tests.support.servers.rabbitmq import RabbitmqCluster
from tests.support.timeouts import TIMEOUT_SECONDS

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("rabbitmq")]
FLUSH_SECONDS = "reliamq_rabbitmq.consuming.partition.FLUSH_SECONDS"


@contextmanager
def suspended_queue(cluster: RabbitmqCluster, topic: str) -> Iterator[None]:
    """Keep the leader of the group's queue from applying commands, as a slow disk would."""
    name = f'rabbit_misc:r(<<"{cluster.virtual_host}">>, queue, <<"{partition_queue(topic, "g", 0)}">>)'
    leader = f"amqqueue:get_pid(element(2, rabbit_amqqueue:lookup({name})))"
    cluster.evaluate(f"persistent_term:put(suspended, {leader}), sys:suspend(persistent_term:get(suspended))")
    try:
        yield
    finally:
        cluster.evaluate("sys:resume(persistent_term:get(suspended))")


async def queue_with_backlog(cluster: RabbitmqCluster, count: int) -> tuple[RabbitmqSettings, str]:
    settings = settings_for(cluster, partitions=1)
    topic = await declare(settings, "g")
    async with open_publisher(settings) as publisher:
        messages = [message(topic, str(number), f"key {number}") for number in range(count)]
        await publisher.send(messages, deadline=deadline())
    return settings, topic


@pytest.mark.parametrize("event", ["stop", "renewal", pytest.param("stop during an alarm", marks=pytest.mark.full)])
async def test_a_slow_queue_redelivers_no_acknowledged_message(
    rabbitmq: RabbitmqCluster, event: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(FLUSH_SECONDS, TIMEOUT_SECONDS, raising=False)
    settings, topic = await queue_with_backlog(rabbitmq, 50)

    async with AsyncExitStack() as stack:
        if "alarm" in event:
            await stack.enter_async_context(alarm(rabbitmq, "memory"))
        consumer = await stack.enter_async_context(open_subscription(settings, topic, "g", LEASE))
        deliveries = await take(consumer, 50)

        with suspended_queue(rabbitmq, topic):
            for delivery in deliveries[:45]:
                await consumer.settle([Ack(delivery)])

            partition = consumer._membership.partitions[0]
            closing = (
                partition._renew_messages(partition._channel, partition.window)
                if event == "renewal"
                else stack.aclose()
            )
            task = asyncio.create_task(closing)
            await asyncio.wait({task}, timeout=1)  # a consumer that does not wait for the queue closes its channel
        await task

    remaining = await drain(settings, topic, 5)
    assert [stored.body for stored in remaining] == [delivery.message.body for delivery in deliveries[45:]]


@pytest.mark.full
async def test_a_stop_warns_if_the_queue_does_not_respond(
    rabbitmq: RabbitmqCluster,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(FLUSH_SECONDS, 0.1, raising=False)
    settings, topic = await queue_with_backlog(rabbitmq, 1)

    async with AsyncExitStack() as stack, open_subscription(settings, topic, "g", LEASE) as consumer:
        (delivery,) = await take(consumer, 1)
        stack.enter_context(suspended_queue(rabbitmq, topic))
        await consumer.settle([Ack(delivery)])

    assert "handled messages may be redelivered" in caplog.text
