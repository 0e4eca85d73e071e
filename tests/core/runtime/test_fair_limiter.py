"""Properties of the limiter under seeded random loads, in virtual time."""

import asyncio
import random
from collections import Counter

import anyio
import pytest

from reliamq.runtime.fair_limiter import FairLimiter
from reliamq.runtime.tasks import background_tasks

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("virtual_time")]


class Load:
    def __init__(self, limit, subscriptions):
        self.limiter = FairLimiter(limit, subscriptions)
        self.seconds = Counter()

    async def use(self, key, seconds):
        slot = self.limiter.try_acquire(key) or await self.limiter.acquire(key)
        try:
            await asyncio.sleep(seconds)
            self.seconds[key] += seconds
        finally:
            self.limiter.release(slot)

    async def saturate(self, key, seconds, after=0):
        async def work():
            while True:
                await self.use(key, seconds)

        await asyncio.sleep(after)
        await asyncio.gather(*(work() for _ in range(16)))

    async def assert_never_waits(self, key, rng):
        for _ in range(50):
            await asyncio.sleep(rng.uniform(0, 0.5))
            with anyio.fail_after(0.02):
                await self.use(key, 0.01)


@pytest.mark.parametrize("seed", range(10))
async def test_cancellations_and_new_limits_neither_exceed_the_limit_nor_lose_a_slot(seed):
    rng = random.Random(seed)
    subscriptions = rng.choice([1, 2, 6, 30])
    load = Load(15, subscriptions)
    limiter = load.limiter
    tasks = []

    for _ in range(200):
        before = limiter.in_use
        tasks.append(asyncio.create_task(load.use(rng.randrange(subscriptions), rng.choice([0, 0.01, 2]))))
        if rng.random() < 0.1:
            limiter.limit = rng.randint(1, 15)
        if rng.random() < 0.3:
            rng.choice(tasks[-10:]).cancel()

        await asyncio.sleep(rng.choice([0, 0, 0.3]))
        assert limiter.in_use <= max(before, limiter.limit)
        assert limiter.in_use or not limiter.waiting

    await asyncio.wait(tasks, timeout=1000)
    assert all(task.cancelled() or task.result() is None for task in tasks)
    assert (limiter.in_use, limiter.waiting) == (0, 0)


@pytest.mark.parametrize("seed", range(10))
async def test_a_slot_is_free_beside_five_slow_subscriptions_whenever_they_start(seed):
    rng = random.Random(seed)
    load = Load(15, rng.choice([6, 7, 100]))
    spread = rng.choice([0, 1, 10])

    async with background_tasks(*(load.saturate(key, rng.uniform(1, 3), rng.uniform(0, spread)) for key in range(5))):
        await load.assert_never_waits("fast", rng)


@pytest.mark.parametrize(("limit", "slow"), [(2, 5), (3, 5), (15, 30)])
async def test_more_slow_subscriptions_than_slots_take_turns_and_leave_one_free(limit, slow):
    load = Load(15, slow + 1)
    load.limiter.limit = limit

    async with background_tasks(*(load.saturate(key, 2) for key in range(slow))):
        await asyncio.sleep(20)
        load.seconds.clear()  # the first subscription had the slots to itself
        await load.assert_never_waits("fast", random.Random(0))

    shares = [load.seconds[key] for key in range(slow)]
    assert min(shares) > 0
    assert max(shares) - min(shares) <= 2


@pytest.mark.parametrize(("subscriptions", "seconds", "slots"), [(1, 2, 15), (100, 0.1, 14), (2, 2, 14), (100, 2, 10)])
async def test_how_many_slots_a_busy_subscription_uses_beside_idle_ones(subscriptions, seconds, slots):
    load = Load(15, subscriptions)

    async with background_tasks(load.saturate("busy", seconds)):
        await asyncio.sleep(50.5 * seconds)

    assert load.seconds["busy"] / (50 * seconds) == pytest.approx(slots, rel=0.01)


async def test_a_slot_is_free_after_a_quick_backlog_has_turned_slow():
    load = Load(15, 6)
    await load.use("busy", 0.01)

    async with background_tasks(load.saturate("busy", 60)):
        await load.assert_never_waits("fast", random.Random(0))


async def test_a_quick_and_a_slow_backlog_get_equal_shares():
    load = Load(15, 100)

    async with background_tasks(load.saturate("quick", 0.1), load.saturate("slow", 2, after=0.5)):
        await asyncio.sleep(21)

    assert load.seconds["slow"] == pytest.approx(load.seconds["quick"], rel=0.25)


async def test_late_threads_withhold_every_slot_but_the_first():
    limiter = FairLimiter(3, 2)
    is_running = True
    for _ in range(3):
        limiter.add_late(lambda: is_running)

    assert limiter.try_acquire("a")
    assert not limiter.try_acquire("a")
    is_running = False
    assert limiter.try_acquire("a")
