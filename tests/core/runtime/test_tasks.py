"""Concurrent work ends with its caller, and neither hides an error nor leaks a cancellation."""

import asyncio

import anyio
import pytest

from reliamq.runtime.tasks import gather_all, gather_results

pytestmark = pytest.mark.anyio


@pytest.mark.parametrize("gather", [gather_all, gather_results])
async def test_a_timeout_ends_only_its_own_block_if_the_last_awaitable_has_finished(gather):
    with anyio.move_on_after(0.05) as scope:
        await gather([anyio.sleep_forever(), asyncio.sleep(0)])

    assert scope.cancelled_caught


async def test_a_cancelled_task_stays_cancelled():
    task = asyncio.create_task(gather_results([anyio.sleep_forever(), asyncio.sleep(0)]))
    await anyio.wait_all_tasks_blocked()

    task.cancel()
    await asyncio.wait([task])

    assert task.cancelled()


async def test_an_error_is_raised_after_the_other_awaitables_have_ended():
    async def fail():
        raise OSError("broken")

    slow = asyncio.create_task(asyncio.sleep(0.05))

    with pytest.raises(OSError, match="broken"):
        await gather_all([fail(), slow])
    assert slow.done()
