"""A rebalance stops only the partitions that move, and waits for no long job (C3, C7)."""

from __future__ import annotations

import asyncio
import logging
from contextlib import AsyncExitStack
from datetime import timedelta
from unittest.mock import AsyncMock

import pytest

from reliamq.runtime.draining import start_draining
from reliamq.spi import Ack, GroupSpec, TopicSpec
from reliamq_kafka.backend import KafkaBackend
from reliamq_kafka.consuming.membership import Membership
from reliamq_kafka.consuming.read_ahead import ReadAhead
from reliamq_kafka.wire.private import coordinator
from tests.backends.kafka.conftest import PARTITIONS
from tests.backends.kafka.test_membership import LEASE, publish, receive
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("kafka")]
COUNT = 30


@pytest.fixture
def backend(kafka):
    return KafkaBackend(kafka.url, kafka.options)


def partition_of(delivery):
    return delivery.position.partition("/")[0]


async def start_one_in_each_partition(subscription):
    """Acknowledge all other messages, and return the running deliveries."""
    deliveries = await receive(subscription, COUNT)
    running = list({partition_of(delivery): delivery for delivery in deliveries}.values())
    assert len(running) == PARTITIONS
    assert all(map(subscription.may_start, running))

    await subscription.settle([Ack(delivery) for delivery in deliveries if delivery not in running])
    return running


async def ask(subscription):
    return await subscription.receive(COUNT, max_bytes=10**6, wait=timedelta(seconds=0.2))


async def join(subscription):
    async def has_joined():
        assert not await ask(subscription)
        return subscription.joined

    await eventually(has_joined)


async def test_a_partition_moves_when_its_long_job_ends_and_no_warning_is_logged(backend, settings, topic, caplog):
    await publish(settings, topic, COUNT)
    async with AsyncExitStack() as stack:
        first, second = [await stack.enter_async_context(backend.subscription(topic, "g", lease=LEASE)) for _ in "ab"]
        running = await start_one_in_each_partition(first)
        await join(second)

        await publish(settings, topic, 1)
        assert await first.extend(running) == running
        assert await first.settle([Ack(delivery) for delivery in running]) == []

        async def has_moved():
            await publish(settings, topic, COUNT)
            assert await first.settle([Ack(delivery) for delivery in await ask(first)]) == []
            return await ask(second)

        await eventually(has_moved)

    assert [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING] == []


@pytest.mark.full
async def test_a_stopping_consumer_hands_over_all_partitions_by_leaving(backend, settings, topic, monkeypatch):
    monkeypatch.setattr("reliamq_kafka.consuming.membership.HANDOVER_SECONDS", TIMEOUT_SECONDS)
    async with AsyncExitStack() as stack:
        first, second = [await stack.enter_async_context(backend.subscription(topic, "g", lease=LEASE)) for _ in "ab"]
        await join(first)
        await join(second)
        await eventually(lambda: first._membership._listener.has_peers)

        await start_draining(first)
        await publish(settings, topic, COUNT)

        assert len({partition_of(delivery) for delivery in await receive(second, COUNT)}) == PARTITIONS
        await eventually(lambda: not first.joined)


async def test_partitions_are_served_until_the_delay_of_their_move_has_passed(backend, settings, topic, monkeypatch):
    monkeypatch.setattr("reliamq_kafka.consuming.cooperation.random.uniform", lambda *_: 3600.0)
    async with AsyncExitStack() as stack:
        first, second = [await stack.enter_async_context(backend.subscription(topic, "g", lease=LEASE)) for _ in "ab"]
        await join(first)
        await join(second)
        await eventually(lambda: first._membership._listener.has_delayed_moves)

        await publish(settings, topic, COUNT)

        assert len({partition_of(delivery) for delivery in await receive(first, COUNT)}) == PARTITIONS


async def test_a_new_owner_reads_each_anchor_once(backend, settings, topic, monkeypatch):
    await publish(settings, topic, COUNT)
    async with backend.subscription(topic, "g", lease=LEASE) as first:
        await first.settle([Ack(delivery) for delivery in await receive(first, COUNT)])

    check_again = AsyncMock(return_value=False)
    monkeypatch.setattr("reliamq_kafka.wire.truncation.has_lost", check_again)
    monkeypatch.setattr("reliamq_kafka.wire.truncation.MAX_GAP_SECONDS", TIMEOUT_SECONDS)
    await publish(settings, topic, COUNT)
    async with backend.subscription(topic, "g", lease=LEASE) as second:
        await receive(second, COUNT)

    check_again.assert_not_called()


@pytest.mark.full
async def test_a_late_poll_leaves_no_partition_out_of_the_next_fetch(backend, settings, topic, monkeypatch):
    monkeypatch.setattr("reliamq_kafka.wire.private.fetching.PREFETCH_BACKOFF_SECONDS", TIMEOUT_SECONDS)
    poll = Membership._poll
    fetch = ReadAhead.fetch
    incomplete = []

    async def poll_late(membership, consumer, read_ahead):
        await asyncio.sleep(0.3)
        return await poll(membership, consumer, read_ahead)

    async def record_fetch(read_ahead, broker, request):
        if unpolled := read_ahead._consumer.buffer.keys() & read_ahead._fetches._led_by(broker):
            incomplete.append(unpolled)
        return await fetch(read_ahead, broker, request)

    monkeypatch.setattr(Membership, "_poll", poll_late)
    monkeypatch.setattr(ReadAhead, "fetch", record_fetch)
    wide_topic = f"{topic}-wide"  # each broker leads several partitions
    async with backend.storage() as storage:
        await storage.declare([TopicSpec(wide_topic, (GroupSpec("g"),), partitions=3 * PARTITIONS)])

    async with backend.subscription(wide_topic, "g", lease=LEASE) as consumer:
        for _ in range(3):
            await publish(settings, wide_topic, 1)
            await consumer.settle([Ack(delivery) for delivery in await receive(consumer, 1)])

    assert incomplete == []


@pytest.fixture
def may_rejoin(monkeypatch):
    """While this event is clear, a consumer without partitions holds up the rebalances of its group."""
    event = asyncio.Event()
    event.set()
    release_drained = Membership.release_drained

    async def release_later(membership, listener):
        if not membership.windows:
            await event.wait()
        await release_drained(membership, listener)

    monkeypatch.setattr(Membership, "release_drained", release_later)
    return event


@pytest.mark.full
async def test_a_consumer_delivers_during_a_slow_rebalance_and_commits_after_it(backend, settings, topic, may_rejoin):
    await publish(settings, topic, COUNT)
    async with backend.subscription(topic, "g", lease=LEASE) as second:
        async with backend.subscription(topic, "g", lease=LEASE) as first:
            running = await start_one_in_each_partition(first)
            may_rejoin.clear()
            await join(second)
            await eventually(lambda: not first._membership.commits.allowed.is_set())

            await publish(settings, topic, COUNT)
            deliveries = [*running, *await receive(first, COUNT)]
            settling = asyncio.create_task(first.settle([Ack(delivery) for delivery in deliveries]))
            asyncio.get_running_loop().call_later(0.5, may_rejoin.set)
            await asyncio.sleep(0)

        assert await settling == []
        await publish(settings, topic, COUNT)
        later = await receive(second, COUNT)

    assert {delivery.message.id for delivery in later}.isdisjoint(delivery.message.id for delivery in deliveries)
    assert not any(delivery.redelivered for delivery in later)


@pytest.mark.full
async def test_a_consumer_that_was_removed_from_its_group_claims_no_partition(backend, settings, topic):
    await publish(settings, topic, COUNT)
    async with AsyncExitStack() as stack:
        first, second = [await stack.enter_async_context(backend.subscription(topic, "g", lease=LEASE)) for _ in "ab"]
        running = await start_one_in_each_partition(first)

        await coordinator.leave_group(first._membership.commits.consumer)
        taken_over = await receive(second, 1)

        assert {delivery.message.id for delivery in taken_over} <= {delivery.message.id for delivery in running}
        await eventually(lambda: not any(map(first.may_start, running)))
