"""The polling loop: its delays, its error handling, and how it ends."""

from __future__ import annotations

import asyncio

import anyio
import pytest

from reliamq.runtime.polling import poll

pytestmark = pytest.mark.anyio


async def test_step_and_error_handler_can_override_the_next_delay(monkeypatch: pytest.MonkeyPatch) -> None:
    outcomes: list[float | Exception | None] = [None, 0, 3, OSError(), PermissionError(), ValueError("fatal")]
    delays: list[float] = []

    async def sleep(seconds: float) -> None:
        delays.append(seconds)

    async def step() -> float | None:
        outcome = outcomes.pop(0)
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    def on_error(error: Exception) -> float | None:
        if isinstance(error, ValueError):
            raise error
        return 60 if isinstance(error, PermissionError) else None

    monkeypatch.setattr(anyio, "sleep", sleep)
    with pytest.raises(ValueError, match="fatal"):
        await poll(step, 10, on_error, initial_delay=1)

    aligned = pytest.approx(9.75, abs=0.25)
    assert delays == [1, aligned, 0, 3, aligned, 60]


async def test_an_error_ends_the_loop_without_an_error_handler() -> None:
    async def step() -> None:
        raise OSError("unreachable")

    with pytest.raises(OSError, match="unreachable"):
        await poll(step, 0)


async def test_cancellation_is_not_reported_as_an_error() -> None:
    errors: list[Exception] = []
    started = asyncio.Event()

    async def step() -> None:
        started.set()
        await anyio.sleep_forever()

    task = asyncio.create_task(poll(step, 0, errors.append))
    await started.wait()
    task.cancel()

    with pytest.raises(asyncio.CancelledError):
        await task
    assert not errors


async def test_stop_lets_the_step_finish_and_interrupts_the_delay() -> None:
    stop = anyio.Event()
    finished: list[bool] = []

    async def step() -> None:
        stop.set()
        await asyncio.sleep(0)
        finished.append(True)

    await poll(step, 3600, stop=stop)
    await poll(step, 3600, initial_delay=3600, stop=stop)

    assert finished == [True]


async def test_a_negative_delay_means_that_the_next_call_is_overdue() -> None:
    """A schedule's next run may become due while the current one is still being added."""
    calls: list[None] = []

    async def step() -> float:
        calls.append(None)
        if len(calls) == 3:
            raise LookupError
        return -0.01

    with pytest.raises(LookupError):
        await poll(step, 60, initial_delay=-0.01)
