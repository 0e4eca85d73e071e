"""A partition that is to move is served until its next owner is waiting for it (C17)."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack

import pytest

from reliamq.runtime.draining import start_draining
from reliamq.runtime.tasks import background_tasks
from reliamq_redis.consuming.lease import PartitionLease
from reliamq_redis.consuming.partition import StreamPartition
from reliamq_redis.consuming.subscription import open_subscription
from tests.backends.redis.helpers import LEASE, declare, poll_until
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio
MEMBERSHIP = "reliamq_redis.consuming.membership"


@pytest.fixture
def settings(settings):
    return settings.model_copy(update={"lanes": 2})


def served(consumer):
    return consumer._presence._served()


async def join(stack, settings, topic):
    consumer = await stack.enter_async_context(open_subscription(settings, topic, "g", LEASE))
    await stack.enter_async_context(background_tasks(poll_until(consumer, lambda: False)))
    await eventually(lambda: consumer.joined)
    return consumer


async def test_an_owner_releases_a_partition_only_at_the_heartbeat_after_it_has_seen_a_new_consumer(
    settings, monkeypatch
):
    topic = await declare(settings, "g")
    monkeypatch.setattr(f"{MEMBERSHIP}.seconds_until_turn", lambda name, interval: TIMEOUT_SECONDS)
    retired = []
    retire = StreamPartition.retire
    monkeypatch.setattr(StreamPartition, "retire", lambda partition: (retired.append(partition), retire(partition)))

    async with AsyncExitStack() as stack:
        old = await join(stack, settings, topic)
        await eventually(lambda: len(served(old)) == 2)
        new = await join(stack, settings, topic)

        old._presence._wake()
        await eventually(lambda: old._presence._has_peers)
        assert retired == []

        old._presence._wake()
        await eventually(lambda: len(served(new)) == 1)


async def test_a_stopping_consumer_serves_its_partition_while_the_next_owner_asks_for_it(settings, monkeypatch):
    topic = await declare(settings, "g")
    monkeypatch.setattr("reliamq.parts._supervisor.HANDOVER_SECONDS", TIMEOUT_SECONDS)
    monkeypatch.setattr(f"{MEMBERSHIP}.HANDOVER_SECONDS", TIMEOUT_SECONDS)
    monkeypatch.setattr(f"{MEMBERSHIP}.random.uniform", lambda *_: TIMEOUT_SECONDS)
    refusals = []
    acquire = PartitionLease.acquire

    async def record_refusal(lease):
        if (grant := await acquire(lease)) is None:
            refusals.append(lease)
        return grant

    async with AsyncExitStack() as stack:
        stopping, staying = [await join(stack, settings, topic) for _ in range(2)]
        await eventually(lambda: len(served(stopping)) == len(served(staying)) == 1)
        monkeypatch.setattr(PartitionLease, "acquire", record_refusal)

        draining = asyncio.create_task(start_draining(stopping))
        await eventually(lambda: refusals)
        assert (len(served(stopping)), draining.done()) == (1, False)

        stopping._presence._wake()
        await draining
        await eventually(lambda: len(served(staying)) == 2)
