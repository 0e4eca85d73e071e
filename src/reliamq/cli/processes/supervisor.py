"""Supervises the child processes of `reliamq run` and `reliamq dev`: starts and restarts them, and forwards signals.

Each command adds its policy in a subclass. If the supervisor is killed, `watchdog` stops the children.
"""

from __future__ import annotations

import os
import signal
import subprocess
import time
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from contextlib import suppress
from contextvars import ContextVar
from queue import Empty, SimpleQueue
from types import FrameType

from reliamq.cli.output.terminal import EXIT_ERROR
from reliamq.cli.processes.forking import ForkedProcess
from reliamq.runtime.backoff import RestartDelay

__all__ = ["SupervisedChild", "Supervisor", "describe_exit", "worker_program"]

POLL_SECONDS = 0.1
ESCALATION = (signal.SIGTERM, signal.SIGINT, signal.SIGKILL)
"""What children are sent for the first, second and third signal: finish the handlers, cancel them, and die."""
worker_program: ContextVar[Sequence[str]] = ContextVar("worker_program", default=("-m", "reliamq.cli.worker_process"))
"""The Python arguments that start a worker. The Django command replaces them, to run workers through `manage.py`."""

Process = subprocess.Popen[bytes] | ForkedProcess


class SupervisedChild:
    """One supervised program. When its process exits, a new one is started.

    Args:
        command: Starts a process.

    Attributes:
        process: The current process, or None.
        start_at: When to start the next process, on the monotonic clock.
        stopping_since: When the latest process got its first signal, on the monotonic clock, or None.
    """

    def __init__(self, command: Sequence[str]) -> None:
        self._command = command
        self._backoff = RestartDelay()
        self._started_at = 0.0
        self._signals_sent = 0

        self.process: Process | None = None
        self.start_at = 0.0
        self.stopping_since: float | None = None

    @property
    def uptime(self) -> float:
        """The seconds since the latest process was started."""
        return time.monotonic() - self._started_at

    @property
    def is_killed(self) -> bool:
        """Whether the latest process was sent SIGKILL."""
        return self._signals_sent == len(ESCALATION)

    def spawn(self, environment: Mapping[str, str], descriptors: Mapping[str, int]) -> int:
        """Start a process, and return its id. It inherits each file descriptor, and gets it as `--NAME=NUMBER`."""
        options = {"supervisor": os.getpid(), **descriptors}
        process = subprocess.Popen(  # noqa: S603  # our own program
            [*self._command, *(f"--{name}={number}" for name, number in options.items())],
            env=environment,
            pass_fds=list(descriptors.values()),
            start_new_session=True,  # Ctrl-C in the terminal then reaches only the supervisor, which forwards it once
        )
        return self._watch(process)

    def fork(self, environment: Mapping[str, str], descriptors: Mapping[str, int]) -> int:
        """Like `spawn`, but fork a worker. In that process, raise `Forked`."""
        arguments = self._command[1 + len(worker_program.get()) :]
        return self._watch(ForkedProcess([*arguments, f"--supervisor={os.getpid()}"], environment, descriptors))

    def _watch(self, process: Process) -> int:
        self.process = process
        self._started_at = time.monotonic()
        self._signals_sent = 0
        self.stopping_since = None
        return process.pid

    def stop(self, level: int) -> None:
        """Send the next signal unless `level` is reached: 1 lets handlers finish, 2 cancels them, and 3 kills."""
        if self.process is not None and self._signals_sent < level and not self.is_killed:
            self.process.send_signal(ESCALATION[self._signals_sent])
            self._signals_sent += 1
            self.stopping_since = self.stopping_since or time.monotonic()

    def kill(self) -> None:
        """Skip to the last signal."""
        self._signals_sent = len(ESCALATION) - 1
        self.stop(len(ESCALATION))

    def discard(self) -> None:
        """Kill the process, if there is one, and wait for its exit, which is not reported."""
        self.kill()
        if self.process is not None:
            self.process.wait()
            self.process = None

    def replace(self) -> None:
        """Stop the process gracefully, and start the next one without a delay."""
        self._backoff.reset()
        self.start_at = 0.0
        self.stop(1)

    def back_off(self, uptime: float) -> float:
        """Delay the next process after one that ran for `uptime` seconds, and return the delay in seconds."""
        delay = self._backoff.after(uptime)
        self.start_at = time.monotonic() + delay
        return delay


class Supervisor(ABC):
    """Keeps a process running for each child."""

    def __init__(self, children: Sequence[SupervisedChild]) -> None:
        self._children = children
        self._stop_level = 0  # see `SupervisedChild.stop`
        self._exit_code = 0
        self._signals = SimpleQueue[int]()  # unlike an event, a signal handler may use it

    def run(self) -> int:
        """Supervise until a signal or `_abort` has stopped all processes. Return the exit code."""
        self._handle_signals()
        self._supervise()
        return self._exit_code

    def _handle_signals(self) -> None:
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, self._on_signal)

    def _supervise(self) -> None:
        while True:
            for child in self._children:
                self._check(child)
                child.stop(self._stop_level)

            if self._stop_level and not any(child.process for child in self._children):
                return
            self._wait()

    def _on_signal(self, number: int, _frame: FrameType | None) -> None:
        self._stop_level += 1  # `run` forwards it, so that it also reaches a process that is being started
        self._signals.put(number)

    def _check(self, child: SupervisedChild) -> None:
        """Handle the exit of a child's process, or start its next process when that is due."""
        if (process := child.process) is not None:
            if (code := process.poll()) is not None:
                child.process = None
                self._on_exit(child, process.pid, code)
        elif not self._stop_level and time.monotonic() >= child.start_at:
            try:
                self._start(child)
            except OSError as error:  # out of memory, or too many processes
                self._report_failed_start(child, error, child.back_off(uptime=0))

    def _abort(self) -> None:
        """Stop all processes gracefully, and exit with code 2."""
        self._stop_level = self._stop_level or 1
        self._exit_code = EXIT_ERROR

    def _wait(self) -> None:
        """Wait briefly between two checks, or until a signal arrives."""
        with suppress(Empty):
            self._signals.get(timeout=self._poll_seconds())

    def _poll_seconds(self) -> float:
        return POLL_SECONDS

    @abstractmethod
    def _start(self, child: SupervisedChild) -> None:
        """Start a child's next process with `SupervisedChild.spawn`."""

    @abstractmethod
    def _report_failed_start(self, child: SupervisedChild, error: OSError, delay: float) -> None:
        """Report that `_start` has failed, and is retried in `delay` seconds."""

    @abstractmethod
    def _on_exit(self, child: SupervisedChild, pid: int, code: int) -> None:
        """Decide what follows an exit. Unless this delays or aborts, the next process starts at once."""


def describe_exit(code: int) -> str:
    """Return how a process ended, as the predicate of a sentence."""
    return f"was killed by signal {-code}" if code < 0 else f"exited with code {code}"
