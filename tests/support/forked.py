"""Processes that are forked from one which has imported the command line and the backends: a start costs a second
otherwise.
"""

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

__all__ = ["HaltingProcess", "exit_code_of", "halting_process"]

PRELOADED = [
    *("reliamq.cli.publish", "reliamq.cli.outbox", "reliamq.cli.prove"),
    *("reliamq_embedded.backend", "reliamq_kafka.backend"),
    *("pytest", "aiosqlite", "psycopg", "asyncpg", "pymysql"),
]
ASKING = Lock()
"""A process tells its exit code once, and who starts another one asks all: a second thread would be told 255."""


def exit_code_of(target: Callable[..., None], *arguments: object, timeout: float) -> int:
    """Run a module's function in a process of its own.  Raises TimeoutError after so many seconds; it is killed."""
    return _exit_code(_started(target, *arguments), timeout)


def _started(target: Callable[..., None], *arguments: object) -> ForkServerProcess:
    processes = multiprocessing.get_context("forkserver")
    processes.set_forkserver_preload(PRELOADED)
    process = processes.Process(target=target, args=arguments)
    with ASKING:
        process.start()
    return process


def _exit_code(process: ForkServerProcess, timeout: float) -> int:
    wait([process.sentinel], timeout)
    with ASKING:
        if process.exitcode is None:
            process.kill()
            process.join()
            raise TimeoutError(f"{process.name} has not ended within {timeout} s")
        return process.exitcode


class HaltingProcess:
    """One that writes where it is and reads a line before it goes on, so that it can be killed or stopped there."""

    def __init__(self, process: ForkServerProcess, stream: anyio.abc.SocketStream) -> None:
        self._process, self._stream = process, stream
        self.pid = process.pid or 0

    async def said(self) -> str:
        """The next word that it writes."""
        with anyio.fail_after(60):
            return (await self._stream.receive()).decode().split()[0]

    async def go_on(self, times: int = 1) -> None:
        """Let it pass the place where it waits, and so many more."""
        await self._stream.send(b"\n" * times)

    def send_signal(self, number: int) -> None:
        """As by kill."""
        os.kill(self.pid, number)

    async def wait(self) -> int:
        """Its exit code when it has ended; the negative of the signal that killed it."""
        return await anyio.to_thread.run_sync(_exit_code, self._process, 60)


@asynccontextmanager
async def halting_process(main: Callable[..., None], *arguments: object) -> AsyncIterator[HaltingProcess]:
    """Run a module's function with this end as its input and output; killed at the end."""
    ours, theirs = socket.socketpair()
    with theirs:
        process = await anyio.to_thread.run_sync(_started, _run_halting, theirs, main, arguments)
    try:
        async with await anyio.abc.SocketStream.from_socket(ours) as stream:
            yield HaltingProcess(process, stream)
    finally:
        process.kill()
        wait([process.sentinel])


def _run_halting(end: socket.socket, main: Callable[..., None], arguments: tuple[object, ...]) -> None:
    for number in (0, 1):
        os.dup2(end.fileno(), number)
    sys.stdin, sys.stdout = open(0), open(1, "w")  # noqa: SIM115  # for the life of the process
    main(*arguments)
    sys.stdout.flush()
