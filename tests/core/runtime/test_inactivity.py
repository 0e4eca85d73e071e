"""A timeout that replies restart."""

import asyncio
import time

import pytest

from reliamq.runtime.inactivity import MAX_SECONDS, inactivity_timeout, note_reply

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("virtual_time")]


async def make_requests(count, seconds=2):
    for _ in range(count):
        await asyncio.sleep(seconds)
        note_reply()


async def seconds_until_timeout(operation):
    started_at = time.monotonic()
    with pytest.raises(TimeoutError):
        async with inactivity_timeout(5):
            await operation
    return round(time.monotonic() - started_at)


async def test_it_expires_that_long_after_the_last_reply():
    async def go_silent(replies):
        await make_requests(replies)
        await asyncio.sleep(3600)

    assert await seconds_until_timeout(go_silent(0)) == 5
    assert await seconds_until_timeout(go_silent(10)) == 25


async def test_replies_to_an_inner_block_and_to_its_tasks_count():
    async def go_silent():
        async with inactivity_timeout(3):
            await asyncio.create_task(make_requests(10))
        await asyncio.sleep(3600)

    assert await seconds_until_timeout(go_silent()) == 25


async def test_replies_to_another_task_do_not_count():
    other = asyncio.create_task(make_requests(10))

    assert await seconds_until_timeout(asyncio.sleep(3600)) == 5
    await other


async def test_endless_replies_do_not_extend_it_forever():
    assert await seconds_until_timeout(make_requests(1000)) == MAX_SECONDS
