"""The resources of a topic are open for each of its users, and never open twice."""

import asyncio
import random
from contextlib import asynccontextmanager

import pytest

from reliamq import Reliamq, Settings
from tests.support.local_app import Order


@pytest.mark.parametrize("seed", range(3))
def test_a_new_user_waits_until_the_resource_of_the_previous_ones_is_closed(seed):
    generator = random.Random(seed)
    topic = Reliamq(Settings(broker="memory://")).topic("orders", Order)
    states = []

    async def pause(longest):
        for _ in range(generator.randint(0, longest)):
            await asyncio.sleep(0)

    @asynccontextmanager
    async def resource(settings, clock):
        assert not states
        states.append("opening")
        try:
            await pause(3)
            states[0] = "open"
            yield
            states[0] = "closing"
            await pause(10)
        finally:
            states.clear()

    async def use():
        await pause(30)
        async with topic.codec.opened():
            await pause(3)
            assert states == ["open"]

    async def cancel(user):
        await pause(30)
        user.cancel()

    async def overlap():
        users = [asyncio.create_task(use()) for _ in range(6)]
        return await asyncio.gather(*users, *map(cancel, users[:3]), return_exceptions=True)

    topic.codec.add_resource(resource)
    for _ in range(100):  # each in a new event loop
        assert not [result for result in asyncio.run(overlap()) if isinstance(result, Exception)]
        assert not states
