"""How `reliamq.logkit` spreads many topics over workers, and what quiet topics cost."""

import asyncio
import time
from collections import Counter
from contextlib import AsyncExitStack

import anyio
import pytest

from reliamq.runtime.combiner import Combiner
from reliamq.testing.harness import Stage
from tests.support.many_topics import consuming, declare_topics, read_owners
from tests.support.memory_log import Fault, MemoryBroker
from tests.support.tiers import full
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("virtual_time")]

REBALANCE_SECONDS = 6


@pytest.mark.parametrize("size", [(4, 6, 1), (3, 3, 4), *full((8, 30, 1), (8, 10, 4))])
async def test_partitions_spread_evenly_and_move_only_to_a_new_worker(size):
    workers, topics, partitions = size
    broker = MemoryBroker()
    specs = await declare_topics(broker.backend(), topics, partitions=partitions)
    owners = {}

    async with AsyncExitStack() as stack:
        for count in range(1, workers + 1):
            await stack.enter_async_context(consuming(broker.backend(), specs))
            await anyio.sleep(REBALANCE_SECONDS)
            before = owners
            owners = await read_owners(broker, specs)

            loads = Counter(owners.values()).values()
            assert (len(owners), len(loads)) == (topics * partitions, count)
            assert max(loads) - min(loads) <= 1
            if partitions == 1:
                assert len({worker for _, worker in owners.items() - before.items()}) == 1


async def test_workers_with_different_topics_stop_moving_partitions():
    broker = MemoryBroker()
    specs = await declare_topics(broker.backend(), 7, partitions=1)

    async with AsyncExitStack() as stack:
        for own in (specs, specs[:5], specs[2:], specs[::2]):
            await stack.enter_async_context(consuming(broker.backend(), own))
        await anyio.sleep(REBALANCE_SECONDS)
        owners = await read_owners(broker, specs)
        assert (len(owners), len(set(owners.values()))) == (7, 4)

        for _ in range(10):
            await anyio.sleep(0.7)
            assert await read_owners(broker, specs) == owners


async def test_the_quiet_topics_of_a_disconnected_worker_are_taken_over_within_the_timeout():
    broker = MemoryBroker()
    specs = await declare_topics(broker.backend(), 4, partitions=1)
    fault = None

    async def count_owners():
        return len(set((await read_owners(broker, specs)).values()))

    async def is_taken_over():
        return await count_owners() == 1

    async with consuming(broker.backend(lambda *_: fault), specs), consuming(broker.backend(), specs):
        await anyio.sleep(20)
        assert await count_owners() == 2

        fault = Fault.LOST_REQUEST
        disconnected_at = time.monotonic()
        await eventually(is_taken_over)
        assert 6.9 < time.monotonic() - disconnected_at < 11.5


async def test_a_quiet_consumer_rarely_writes():
    written = Counter()

    def count_writes(operation, arguments):
        if operation == "write":
            written.update(note.place.partition(".")[0] for note in arguments[0])

    backend = MemoryBroker().backend(count_writes)
    async with consuming(backend, await declare_topics(backend, 1, partitions=1)):
        await anyio.sleep(10)
        written.clear()
        await anyio.sleep(120)

    assert 39 <= written["group"] <= 43
    assert written["progress"] <= 2  # one releases the partition


async def test_slow_commits_do_not_end_a_session():
    class SlowBroker(MemoryBroker):
        delay = 0

        async def write(self, notes):
            await anyio.sleep(self.delay if notes[0].place.startswith("progress.") else 0)
            return await super().write(notes)

    broker = SlowBroker()
    stage = Stage(broker.backend)
    async with stage.member_for(stage.message()) as consumer:
        held = await consumer.take(1)
        broker.delay = 20
        for _ in range(15):
            await anyio.sleep(1)
            assert await consumer.subscription.extend(held)
        broker.delay = 0


async def test_a_combined_request_is_cancelled_only_with_its_last_caller():
    finished = []

    async def send(_key, requests):
        await anyio.sleep(10)
        finished.append(requests)
        return requests

    combiner = Combiner(send)
    kept, *cancelled = [asyncio.create_task(combiner.call(key, number)) for number, key in enumerate("aabb")]
    await anyio.sleep(1)
    for task in cancelled:
        task.cancel()

    assert await combiner.call("a", 4, 5) == [4, 5]
    assert (await kept, finished) == ([0], [[0, 1], [4, 5]])
