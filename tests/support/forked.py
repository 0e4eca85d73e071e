"""Starts processes from a fork server that has imported reliamq, which saves about a second per process."""

from __future__ import annotations

import multiprocessing
import os
import socket
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from multiprocessing.connection import wait
from multiprocessing.context import ForkServerProcess
from threading import Lock

import anyio
import anyio.abc
import anyio.to_thread

from tests.support.timeouts import TIMEOUT_SECONDS

__all__ = ["HaltingProcess", "exit_code_of", "halting_process", "start_forked"]

PRELOADED = ["tests.support.fork_server"]
EXIT_CODE_LOCK = Lock()
"""An exit code can be read only once, and starting a process polls all others. A second thread would read 255."""


def exit_code_of(target: Callable[..., None], *arguments: object, timeout: float) -> int:
    """Run a module-level function in a new process. After the timeout, kill the process and raise `TimeoutError`."""
    return _wait_for_exit(start_forked(target, *arguments), timeout)


def start_forked(target: Callable[..., None], *arguments: object) -> ForkServerProcess:
    """Start a module-level function in a new process."""
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(PRELOADED)

    process = context.Process(target=target, args=arguments)
    with EXIT_CODE_LOCK:
        process.start()
    return process


def _wait_for_exit(process: ForkServerProcess, timeout: float) -> int:
    wait([process.sentinel], timeout)
    with EXIT_CODE_LOCK:
        if process.exitcode is None:
            process.kill()
            process.join()
            raise TimeoutError(f"{process.name} has not exited within {timeout} s")
        return process.exitcode


class HaltingProcess:
    """A process that prints the name of a breakpoint and waits for input, so that a test can kill or stop it there."""

    def __init__(self, process: ForkServerProcess, stream: anyio.abc.SocketStream) -> None:
        self._process = process
        self._stream = stream
        self.pid = process.pid or 0

    async def read_word(self) -> str:
        """Return the first word of the next output."""
        with anyio.fail_after(TIMEOUT_SECONDS):
            return (await self._stream.receive()).decode().split()[0]

    async def proceed(self, times: int = 1) -> None:
        """Let the process pass this many breakpoints."""
        await self._stream.send(b"\n" * times)

    def send_signal(self, number: int) -> None:
        os.kill(self.pid, number)

    async def wait(self) -> int:
        """Wait for the exit code, which is the negative signal number if the process was killed."""
        return await anyio.to_thread.run_sync(_wait_for_exit, self._process, TIMEOUT_SECONDS)


@asynccontextmanager
async def halting_process(main: Callable[..., None], *arguments: object) -> AsyncIterator[HaltingProcess]:
    """Run a module-level function whose stdin and stdout are connected to the test. Kill it after the block."""
    parent_end, child_end = socket.socketpair()
    with child_end:
        process = await anyio.to_thread.run_sync(start_forked, _run_halting, child_end, main, arguments)

    try:
        async with await anyio.abc.SocketStream.from_socket(parent_end) as stream:
            yield HaltingProcess(process, stream)
    finally:
        process.kill()
        wait([process.sentinel])


def _run_halting(connection: socket.socket, main: Callable[..., None], arguments: tuple[object, ...]) -> None:
    for descriptor in (0, 1):
        os.dup2(connection.fileno(), descriptor)
    sys.stdin = open(0)  # noqa: SIM115  # for the life of the process
    sys.stdout = open(1, "w")  # noqa: SIM115

    main(*arguments)
    sys.stdout.flush()
