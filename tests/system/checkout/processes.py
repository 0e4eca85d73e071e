"""Runs the example's services and its customers in processes that a test can kill."""

from __future__ import annotations

import importlib
import multiprocessing
import os
import runpy
import signal
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import redirect_stdout
from dataclasses import dataclass
from datetime import timedelta
from multiprocessing.connection import wait
from multiprocessing.process import BaseProcess
from pathlib import Path

import anyio

from reliamq import outbox
from reliamq.cli.output.terminal import EXIT_TEMPFAIL
from tests.support.forked import EXIT_CODE_LOCK, PRELOADED, exit_code_of
from tests.support.timeouts import PROGRAM_TIMEOUT_SECONDS

SERVICES = ("shop", "payments")


@dataclass(frozen=True)
class Action:
    """What a customer does: places an order with these fields, or without fields asks to cancel it."""

    order: int
    fields: Mapping[str, object] | None = None
    delay_seconds: float = 0.0


@dataclass(frozen=True)
class Role:
    """One process of a deployment. `number` distinguishes the workers of a service."""

    service: str
    is_relay: bool = False
    number: int = 0


class Deployment:
    """The processes of both services. Like a supervisor, it restarts those that were killed.

    Attributes:
        kills: How many processes have ended by SIGKILL.
    """

    def __init__(self, folder: Path, environment: Mapping[str, str], workers: int) -> None:
        self._folder = folder
        self._environment = dict(environment)
        self._workers = workers
        self._processes: dict[Role, BaseProcess] = {}
        self.kills = 0

    @property
    def roles(self) -> list[Role]:
        return list(self._processes)

    def start(self, service: str) -> None:
        self._start(Role(service, is_relay=True))
        for number in range(self._workers):
            self._start(Role(service, number=number))

    def kill(self, role: Role) -> None:
        with EXIT_CODE_LOCK:
            self._processes[role].kill()
        wait([self._processes[role].sentinel])
        self.restart_ended()

    def restart_ended(self) -> None:
        for role, process in self._processes.items():
            with EXIT_CODE_LOCK:
                code = process.exitcode
            if code is not None:
                assert code in (-signal.SIGKILL, EXIT_TEMPFAIL), f"{role} ended with code {code}:\n{self.log()}"
                self.kills += code == -signal.SIGKILL
                self._start(role)

    def close(self) -> None:
        for process in self._processes.values():
            with EXIT_CODE_LOCK:
                process.kill()
            wait([process.sentinel])

    def act(self, actions: Sequence[Action]) -> None:
        """Add the customers' messages to the shop's outbox."""
        self._run(_act, actions)

    def cli(self, *arguments: str) -> str:
        """Run the example's `cli.py`, and return its output."""
        self._run(_cli, arguments)
        return (self._folder / "cli.out").read_text()

    def log(self) -> str:
        return (self._folder / "processes.log").read_text()[-5000:]

    def _run(self, function: Callable[..., None], argument: object) -> None:
        code = exit_code_of(
            _enter, self._folder, self._environment, function, argument, timeout=PROGRAM_TIMEOUT_SECONDS
        )
        assert code == 0, self.log()

    def _start(self, role: Role) -> None:
        context = multiprocessing.get_context("forkserver")
        context.set_forkserver_preload(PRELOADED)
        process = context.Process(target=_enter, args=(self._folder, self._environment, _serve, role))
        with EXIT_CODE_LOCK:
            process.start()
        self._processes[role] = process


# --- in the child processes ------------------------------------------------------------------------------------------


def _enter(folder: Path, environment: Mapping[str, str], function: Callable[..., None], argument: object) -> None:
    os.chdir(folder)
    os.environ.clear()
    os.environ.update(environment)
    sys.path.insert(0, str(folder))
    for stream in (1, 2):
        os.dup2(os.open("processes.log", os.O_WRONLY | os.O_CREAT | os.O_APPEND), stream)
    function(argument)


def _serve(role: Role) -> None:
    sys.argv = ["worker", f"observed:{role.service}_app", *(["--relay"] if role.is_relay else [])]
    runpy.run_module("reliamq.cli.worker_process", run_name="__main__")


def _cli(arguments: Sequence[str]) -> None:
    sys.argv = ["cli.py", *arguments]
    with Path("cli.out").open("w") as output, redirect_stdout(output):
        runpy.run_path("cli.py", run_name="__main__")


def _act(actions: Sequence[Action]) -> None:
    app = importlib.import_module("shop").app
    messages = importlib.import_module("messages")

    async def add() -> None:
        async with app, app.transaction() as session:
            for action in actions:
                delay = timedelta(seconds=action.delay_seconds) or None
                if action.fields is None:
                    topic, model = "cancellations", messages.Cancel(order=action.order)
                else:
                    topic, model = "orders", messages.OrderPlaced(order=action.order, **action.fields)
                outbox.add(session, app.topics[topic], model, delay=delay)

    anyio.run(add)
