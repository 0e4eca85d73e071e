"""A possible poison message runs alone in its process (C4)."""

from __future__ import annotations

import anyio
import pytest

from reliamq.consuming.crash_isolation import CrashIsolation

pytestmark = pytest.mark.anyio


async def test_an_isolated_attempt_waits_for_running_attempts_and_blocks_new_ones() -> None:
    isolation = CrashIsolation()
    log = list[str]()
    finish = anyio.Event()

    async def run_normally(name: str) -> None:
        while isolation.barrier is not None:
            await isolation.barrier.wait()
        isolation.enter()
        log.append(f"{name} starts")
        await finish.wait()
        log.append(f"{name} ends")
        isolation.leave()

    async def run_isolated(name: str) -> None:
        async with isolation.alone():
            log.append(f"{name} starts")
            await anyio.sleep(0.01)
            log.append(f"{name} ends")

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(run_normally, "first")
        await anyio.wait_all_tasks_blocked()
        tasks.start_soon(run_isolated, "one")
        tasks.start_soon(run_isolated, "two")
        await anyio.wait_all_tasks_blocked()
        tasks.start_soon(run_normally, "later")
        await anyio.wait_all_tasks_blocked()
        assert log == ["first starts"]
        finish.set()

    positions = [log.index(f"{name} {event}") for name in ("one", "two") for event in ("starts", "ends")]
    assert log.index("first ends") < min(positions)
    assert positions[1] == positions[0] + 1
    assert positions[3] == positions[2] + 1


async def test_cancelling_a_waiting_isolated_attempt_unblocks_the_others() -> None:
    isolation = CrashIsolation()
    isolation.enter()
    with anyio.move_on_after(0.01):
        async with isolation.alone():
            raise AssertionError("another attempt is running")

    assert isolation.barrier is None
    isolation.leave()
    async with isolation.alone():
        pass
