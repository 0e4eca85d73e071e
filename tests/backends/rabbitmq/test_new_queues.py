"""A new queue keeps its first confirmed message, even if all nodes are killed immediately afterwards."""

import asyncio
from datetime import UTC, datetime, timedelta

import anyio
import pytest

from reliamq.spi import Confirmation, DeadLetterRecord, GroupSpec, Retry, TopicSpec
from reliamq_rabbitmq.catalog.dead_letters import open_dead_letters
from reliamq_rabbitmq.consuming.subscription import open_subscription
from reliamq_rabbitmq.publisher import open_publisher
from reliamq_rabbitmq.storage import open_storage
from tests.backends.rabbitmq.conftest import LEASE, bodies, deadline, declare, drain, message, settings_for, take
from tests.support.timeouts import TIMEOUT_SECONDS

pytestmark = [pytest.mark.anyio, pytest.mark.full, pytest.mark.xdist_group("rabbitmq")]


@pytest.fixture
def settings(breakable_rabbitmq):
    return settings_for(breakable_rabbitmq, partitions=1)


def kill_all(cluster):
    for node in cluster.nodes:
        node.kill()


async def test_a_new_group_keeps_the_message_of_a_publisher_that_waited_for_it(breakable_rabbitmq, settings):
    """P1: a relay publishes its backlog as soon as another service has bound the topic's first group."""
    topic = await declare(settings)

    async with open_storage(settings) as storage, open_publisher(settings) as publisher:
        declaring = asyncio.create_task(storage.declare([TopicSpec(topic, (GroupSpec("g"),))]))
        outcome = None
        with anyio.fail_after(TIMEOUT_SECONDS):
            while not isinstance(outcome, Confirmation):
                (outcome,) = await publisher.send([message(topic, "first")], deadline=deadline())
        kill_all(breakable_rabbitmq)
        declaring.cancel()
        await asyncio.gather(declaring, return_exceptions=True)
    await anyio.to_thread.run_sync(breakable_rabbitmq.start)

    with anyio.fail_after(TIMEOUT_SECONDS):
        assert b"first" in bodies(await drain(settings, topic, 1))


async def test_the_first_dead_letter_is_kept(breakable_rabbitmq, settings):
    record = DeadLetterRecord(message("orders", "first"), "g", "handler", "failed", "", 1, datetime.now(UTC), "")

    async with open_dead_letters(settings) as dead_letters:
        (outcome,) = await dead_letters.add([record], deadline=deadline())
        kill_all(breakable_rabbitmq)
    assert isinstance(outcome, Confirmation)
    await anyio.to_thread.run_sync(breakable_rabbitmq.start)

    with anyio.fail_after(TIMEOUT_SECONDS):
        async with open_dead_letters(settings) as dead_letters:
            assert [found.message.body for found in await dead_letters.find()] == [b"first"]


async def test_the_first_delayed_retry_is_kept(breakable_rabbitmq, settings, topic):
    async with open_publisher(settings) as publisher:
        await publisher.send([message(topic, "first")], deadline=deadline())

    async with open_subscription(settings, topic, "g", LEASE) as consumer:
        (delivery,) = await take(consumer, 1)
        assert not await consumer.settle([Retry(delivery, timedelta(seconds=8), keep_order=False)])
    kill_all(breakable_rabbitmq)
    await anyio.to_thread.run_sync(breakable_rabbitmq.start)

    with anyio.fail_after(TIMEOUT_SECONDS):
        assert b"first" in bodies(await drain(settings, topic, 1))
