"""A cancelled command counts as interrupted only after Ctrl-C."""

from __future__ import annotations

import asyncio
import signal

import anyio
import pytest
import typer

from reliamq.cli.runner import run_async


async def cancel_own_task() -> None:
    asyncio.current_task().cancel()
    await anyio.sleep_forever()


async def await_cancelled_future() -> None:
    future = asyncio.Future()
    future.cancel()
    await future


@pytest.mark.parametrize("command", [cancel_own_task, await_cancelled_future])
def test_a_stray_cancellation_is_an_error_with_a_traceback(command, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises((typer.Exit, KeyboardInterrupt)) as raised:  # an uncaught interrupt would end the test run
        run_async(command)

    assert raised.type is typer.Exit
    assert raised.value.exit_code == 2
    assert command.__name__ in capsys.readouterr().err


@pytest.mark.parametrize("uvloop", [False, True])
def test_ctrl_c_together_with_another_cancellation_is_an_interruption(uvloop: bool) -> None:
    async def command() -> None:
        signal.raise_signal(signal.SIGINT)
        await cancel_own_task()

    previous = signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job ignores the signal
    try:
        with pytest.raises(KeyboardInterrupt):
            run_async(command, uvloop=uvloop)
        assert signal.getsignal(signal.SIGINT) is signal.default_int_handler
    finally:
        signal.signal(signal.SIGINT, previous)
