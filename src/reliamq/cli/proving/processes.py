"""Starts, kills and restarts the processes of a run, and ensures that none outlives it.

All processes are forked by a fork server that has already imported everything, so a restart takes milliseconds. The
fork server itself is forked before the prover has threads, event loops or database connections, which are not
fork-safe.
"""

from __future__ import annotations

import os
import signal
import time
from dataclasses import dataclass, field
from itertools import count
from multiprocessing import Pipe, get_context
from multiprocessing.connection import Connection, wait
from multiprocessing.process import BaseProcess
from pathlib import Path

from reliamq.cli.proving.ledger import Ledger
from reliamq.cli.proving.plan import Plan, Release
from reliamq.cli.proving.roles import preload, run_role

__all__ = ["Child", "ProcessPool"]

MAX_APPLICATION_CRASHES = 10
MAX_QUOTED_CHARACTERS = 300


@dataclass(slots=True)
class Child:
    """A child process of a run.

    Attributes:
        index: Its index among the processes of its role. A replacement has the same index.
        number: A unique id. A replacement has a new one.
        release: Its broker settings.
        exit_code: None while it is running.
        is_stopping: True once it was told to stop, in order to get new settings.
    """

    role: str
    index: int
    number: int
    release: Release = Release.FIRST
    exit_code: int | None = None
    is_stopping: bool = False
    started_at: float = field(default_factory=time.monotonic)

    @property
    def name(self) -> str:
        """The role and index of the process, such as `worker-0`."""
        return f"{self.role}-{self.index}"

    @property
    def has_stopped_early(self) -> bool:
        """True if the process was told to stop before it had a signal handler."""
        return self.is_stopping and self.exit_code == -signal.SIGTERM

    @property
    def ledger(self) -> str:
        """The name of the process's ledger file."""
        return f"{self.name}-{self.number}"


class ProcessPool:
    """Starts, kills and replaces the processes of a run.

    Create it before any thread, event loop or database connection exists, and close it at the end.

    Attributes:
        kills: The Unix time and name of each killed process.
        crashes: A description of each process that exited with an error.
        release: The broker settings of the processes that start from now on.
    """

    def __init__(self, plan: Plan) -> None:
        self._plan = plan
        self._pipe, server_end = Pipe()
        self._fork_server = get_context("fork").Process(target=_serve, args=(self._pipe, server_end, plan))
        self._fork_server.start()
        server_end.close()

        self._numbers = count()
        self._children: dict[int, Child] = {}
        self.kills: list[tuple[float, str]] = []
        self.crashes: list[str] = []
        self.release = Release.FIRST

    def start(self) -> None:
        """Start all processes of the plan."""
        for role, processes in self._plan.processes.items():
            for index in range(processes):
                self._start(role, index, self.release)

    def _start(self, role: str, index: int, release: Release) -> None:
        child = Child(role, index, next(self._numbers), release)
        self._children[child.number] = child
        self._pipe.send(("start", child))

    def _replace(self, child: Child, release: Release | None = None) -> None:
        del self._children[child.number]
        self._start(child.role, child.index, release or self.release)

    def redeploy(self, release: Release, only: str | None = None) -> bool:
        """Take the next step of a rolling restart of the relays and workers, or of the one with the name `only`.

        Returns:
            Whether all of them have this release. Applications do not use the broker.
        """
        self._collect_exits()
        children = [child for child in self._children.values() if child.role != "application"]
        outdated = [child for child in children if child.release is not release and only in (None, child.name)]
        if not outdated:
            return True

        child = outdated[0]
        if child.exit_code == 0 or child.has_stopped_early:
            self._replace(child, release)
        elif not child.is_stopping:
            child.is_stopping = True
            self._pipe.send(("terminate", child))
        return False

    def _collect_exits(self, seconds: float = 0.0) -> None:
        """Record the exit codes that the fork server reports, waiting up to `seconds` for the first."""
        while self._pipe.poll(seconds):
            number, exit_code = self._pipe.recv()
            self._children[number].exit_code = exit_code
            seconds = 0.0

    def kill(self, child: Child) -> None:
        """Kill a process with SIGKILL and restart it, unless it has just exited on its own."""
        self._pipe.send(("kill", child))
        while child.exit_code is None:
            self._collect_exits(1.0)

        if child.exit_code == -signal.SIGKILL:  # otherwise it exited before the signal arrived
            self.kills.append((time.time(), child.name))
            self._replace(child)

    def restart_crashed(self) -> None:
        """Record and restart the processes that exited with an error."""
        self._collect_exits()
        crashed = [child for child in self._children.values() if child.exit_code and not child.has_stopped_early]
        for child in crashed:
            self.crashes.append(f"{child.name} exited with code {child.exit_code}{self._last_log_line(child)}")
            self._replace(child)

    def _last_log_line(self, child: Child) -> str:
        """Return the last line of a process's log as a message suffix. After a traceback, that is the exception."""
        try:
            log = _log_path(self._plan, child).read_text(encoding="utf-8", errors="replace")
        except OSError:
            return ""

        lines = (line.strip(" |+-") for line in reversed(log.split("\n")))  # strip the frame of an exception group
        last = next((line for line in lines if line), "")
        return f": {last[:MAX_QUOTED_CHARACTERS]}" if last else ""

    def has_placed_all(self) -> bool:
        """Return whether every application process has placed all its orders."""
        return all(child.exit_code == 0 for child in self._children.values() if child.role == "application")

    def cannot_place(self) -> bool:
        """Return whether the applications are in a crash loop, so that the run should stop waiting for them."""
        return sum(crash.startswith("application") for crash in self.crashes) >= MAX_APPLICATION_CRASHES

    def running(self) -> list[Child]:
        """Return the processes that have not exited."""
        self._collect_exits()
        return [child for child in self._children.values() if child.exit_code is None]

    def stop(self, timeout: float) -> None:
        """Send SIGTERM to all processes, and kill those that are still running after `timeout` seconds."""
        for child in self.running():
            self._pipe.send(("terminate", child))

        deadline = time.monotonic() + timeout
        while self.running() and (remaining := deadline - time.monotonic()) > 0:
            self._collect_exits(remaining)

        self.close()

    def close(self) -> None:
        """Kill all processes immediately, and wait until they have exited."""
        self._pipe.close()
        self._fork_server.join()


def _log_path(plan: Plan, child: Child) -> Path:
    return plan.folder / f"{child.name}.log"


def _serve(prover_end: Connection, pipe: Connection, plan: Plan) -> None:
    """Run the fork server: execute the prover's commands and report exits, until the prover disconnects."""
    # While this inherited copy of the prover's end is open, the pipe would never report EOF
    prover_end.close()
    os.setpgid(0, 0)  # survive a signal to the prover's process group, in order to kill the children
    signal.signal(signal.SIGTERM, signal.SIG_DFL)

    processes: dict[int, BaseProcess] = {}
    try:
        while True:
            if pipe in wait([pipe, *(process.sentinel for process in processes.values())]):
                _execute(pipe.recv(), processes, plan)

            for number, process in list(processes.items()):
                if process.exitcode is not None:
                    pipe.send((number, process.exitcode))
                    del processes[number]
    except EOFError, ConnectionError:
        pass  # the prover has closed its end, or has died
    finally:
        for process in processes.values():
            process.kill()
        for process in processes.values():
            process.join()


def _execute(command: tuple[str, Child], processes: dict[int, BaseProcess], plan: Plan) -> None:
    """Execute `start`, `kill` or `terminate` for a child, given the running processes by number."""
    action, child = command
    if action == "start":
        for url in filter(None, (plan.broker, plan.migrate_to)):
            preload(url, plan.database, plan.connection)
        ledger = Ledger(plan.ledger, child.ledger)
        arguments = (child.role, child.index, plan, child.release, ledger, _log_path(plan, child), os.getpid())
        processes[child.number] = get_context("fork").Process(target=run_role, args=arguments, daemon=True)
        processes[child.number].start()
    elif process := processes.get(child.number):  # otherwise it has just exited
        getattr(process, action)()
