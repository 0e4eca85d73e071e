"""Supervises worker processes: restarts dead ones with exponential backoff, and forwards signals.

The relay of `reliamq run --relay` is one more such process, so that a handler that blocks or crashes cannot stop it.

Workers share no memory or connections with the supervisor. If it serves health or metrics, each worker reports to it
through a pipe.
"""

from __future__ import annotations

import logging
import os
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack
from contextvars import ContextVar
from dataclasses import dataclass, field
from types import FrameType
from typing import Literal

from reliamq.cli.arguments import LogFormat, LogLevel
from reliamq.cli.reports import ReportCollector
from reliamq.cli.runner import EXIT_TEMPFAIL, RESTART_BACKOFF, STABLE_SECONDS
from reliamq.cli.terminal import EXIT_ERROR
from reliamq.runtime.backoff import RetryDelay
from reliamq.spi import WORKER_NUMBER
from reliamq.telemetry import names
from reliamq.telemetry.registry import metrics_registry

__all__ = ["Supervisor", "worker_command", "worker_program"]

logger = logging.getLogger("reliamq.run")

POLL_SECONDS = 0.1
ESCALATION = (signal.SIGTERM, signal.SIGINT, signal.SIGKILL)
"""What workers are sent for the first, second and third signal: finish the handlers, cancel them, and die."""
worker_program: ContextVar[Sequence[str]] = ContextVar("worker_program", default=("-m", "reliamq.cli.worker_process"))
"""The Python arguments that start a worker. The Django command replaces them, to run workers through `manage.py`."""


def worker_command(
    target: str, level: LogLevel | None, log_format: LogFormat | None, *, collect_metrics: bool
) -> list[str]:
    """Return the command line that starts one worker process for `target`, which is `MODULE:APP`."""
    command = [sys.executable, *worker_program.get(), target, f"--supervisor={os.getpid()}"]
    if level:
        command.append(f"--log-level={level}")
    if log_format:
        command.append(f"--log-format={log_format}")
    if collect_metrics:
        command.append("--counts")
    return command


@dataclass(slots=True)
class _Slot:
    """One of the requested workers, or the relay. When its process exits, a new process fills the slot.

    Attributes:
        number: The index of the slot, from 0. Its processes get it as `RELIAMQ_WORKER_NUMBER`. The relay comes last.
        command: Starts a process.
        role: What the log calls the process.
        signals_sent: How many signals the current process was sent.
        started_at: When the current process was started, on the monotonic clock.
        restart_at: When to start the next process, on the monotonic clock.
    """

    number: int
    command: Sequence[str]
    role: Literal["worker", "relay"] = "worker"
    process: subprocess.Popen[bytes] | None = None
    signals_sent: int = 0
    started_at: float = 0.0
    restart_at: float = 0.0
    backoff: RetryDelay = field(default_factory=lambda: RetryDelay(**RESTART_BACKOFF))

    def __str__(self) -> str:
        return f"worker {self.number + 1}" if self.role == "worker" else self.role

    def schedule_restart(self) -> float:
        """Delay the next process, longer each time, and return the delay in seconds."""
        delay = self.backoff.longer()
        self.restart_at = time.monotonic() + delay
        return delay


class Supervisor:
    """Keeps worker processes running until a signal stops them.

    Args:
        command: Starts one worker.
        workers: The number of workers.
        collector: Receives the workers' reports. Without it, they send none.
        relay_command: Starts the relay, which is supervised like a worker. Without it, no relay runs.
    """

    def __init__(
        self,
        command: list[str],
        workers: int,
        collector: ReportCollector | None = None,
        *,
        relay_command: list[str] | None = None,
    ) -> None:
        self._collector = collector
        self._slots = [_Slot(number, command) for number in range(workers)]
        if relay_command is not None:
            self._slots.append(_Slot(workers, relay_command, "relay"))

        self._signals_received = 0
        self._is_misconfigured = False
        self._has_run_stably = False

    def run(self) -> int:
        """Supervise until a signal or an invalid configuration has stopped all workers. Return the exit code."""
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, self._on_signal)
        metrics_registry.increment(names.RESTARTS, number=0)

        while True:
            for slot in self._slots:
                self._check(slot)
                self._forward_signal(slot)

            if self._is_misconfigured and not self._signals_received:
                self._signals_received = 1  # stop the other workers gracefully
            if self._signals_received and not any(slot.process for slot in self._slots):
                return EXIT_ERROR if self._is_misconfigured else 0
            time.sleep(POLL_SECONDS)

    def _check(self, slot: _Slot) -> None:
        """Start a process in an empty slot when it is due, or handle the exit of the slot's process."""
        if slot.process is None:
            if not self._signals_received and not self._is_misconfigured and time.monotonic() >= slot.restart_at:
                self._start(slot)
            return

        code = slot.process.poll()
        if code is None:
            return

        pid = slot.process.pid
        slot.process = None
        if self._collector is not None:
            self._collector.mark_exited(str(slot))

        was_stable = time.monotonic() - slot.started_at > STABLE_SECONDS
        self._has_run_stably |= was_stable and code not in (EXIT_TEMPFAIL, EXIT_ERROR)

        # An invalid configuration stops all workers, unless one has run stably before. In that case the configuration
        # was changed after the start, and the other workers keep running
        if code == EXIT_ERROR and not self._has_run_stably:
            self._is_misconfigured = True
        elif not self._signals_received:
            if was_stable:
                slot.backoff.reset()
            metrics_registry.increment(names.RESTARTS)
            delay = slot.schedule_restart()
            logger.error("%s %d %s; restarting in %.1f s", slot.role, pid, _describe_exit(code), delay)

    def _start(self, slot: _Slot) -> None:
        try:
            slot.process = self._spawn(slot)
        except OSError as error:  # out of memory, or too many processes
            logger.error("a %s cannot be started: %s; retrying in %.1f s", slot.role, error, slot.schedule_restart())
            return

        slot.started_at = time.monotonic()
        slot.signals_sent = 0
        logger.info("%s %d started", slot.role, slot.process.pid)

    def _spawn(self, slot: _Slot) -> subprocess.Popen[bytes]:
        environment = {**os.environ, WORKER_NUMBER: str(slot.number)}
        with ExitStack() as stack:
            pipes = [] if self._collector is None else [stack.enter_context(self._collector.pipe_for(str(slot)))]
            command = [*slot.command, *(f"--reports={pipe}" for pipe in pipes)]
            # With a new session, Ctrl-C in the terminal reaches only the supervisor, which forwards it once
            return subprocess.Popen(command, env=environment, start_new_session=True, pass_fds=pipes)  # noqa: S603  # our own

    def _on_signal(self, _number: int, _frame: FrameType | None) -> None:
        self._signals_received += 1  # `run` forwards it, so that it also reaches a worker that is being started

    def _forward_signal(self, slot: _Slot) -> None:
        """Send a worker the next signal of the escalation, if it has had fewer signals than the supervisor."""
        if slot.signals_sent < self._signals_received and slot.process is not None and slot.process.poll() is None:
            slot.process.send_signal(ESCALATION[min(slot.signals_sent, len(ESCALATION) - 1)])
            slot.signals_sent += 1


def _describe_exit(code: int) -> str:
    if code == EXIT_TEMPFAIL:
        return "could not reach the broker, the database or the schema registry"
    return f"was killed by signal {-code}" if code < 0 else f"exited with code {code}"
