"""A suspect runs alone in its process (C4)."""

from __future__ import annotations

import anyio
import pytest

from reliamq.consuming.crash_isolation import CrashIsolation

pytestmark = pytest.mark.anyio


async def test_a_suspect_waits_for_those_that_run_and_keeps_new_ones_out() -> None:
    isolation, log, finish = CrashIsolation(), list[str](), anyio.Event()

    async def other(name: str) -> None:
        while isolation.barrier is not None:
            await isolation.barrier.wait()
        isolation.enter()
        log.append(f"{name} starts")
        await finish.wait()
        log.append(f"{name} ends")
        isolation.leave()

    async def suspect(name: str) -> None:
        async with isolation.alone():
            log.append(f"{name} starts")
            await anyio.sleep(0.01)
            log.append(f"{name} ends")

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(other, "first")
        await anyio.wait_all_tasks_blocked()
        tasks.start_soon(suspect, "one")
        tasks.start_soon(suspect, "two")
        await anyio.wait_all_tasks_blocked()
        tasks.start_soon(other, "later")
        await anyio.wait_all_tasks_blocked()
        assert log == ["first starts"]
        finish.set()

    suspected = [log.index(f"{name} {what}") for name in ("one", "two") for what in ("starts", "ends")]
    assert log.index("first ends") < min(suspected)
    assert suspected[1] == suspected[0] + 1
    assert suspected[3] == suspected[2] + 1


async def test_a_suspect_that_is_cancelled_while_it_waits_lets_the_others_go_on() -> None:
    isolation = CrashIsolation()
    isolation.enter()
    with anyio.move_on_after(0.01):
        async with isolation.alone():
            raise AssertionError("somebody else runs")

    assert isolation.barrier is None
    isolation.leave()
    async with isolation.alone():
        pass
