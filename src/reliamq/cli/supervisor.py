"""Keeps worker processes running: starts a dead one again after a pause, which grows, and passes signals on.

Workers share no memory or connection with the supervisor.  If it serves health or metrics, each has a pipe to it.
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

from reliamq.cli.arguments import LogFormat, LogLevel
from reliamq.cli.reports import Board
from reliamq.cli.serving import PAUSES, STEADY_SECONDS, TRY_AGAIN
from reliamq.cli.terminal import REFUSED
from reliamq.runtime.backoff import RetryDelay
from reliamq.spi import WORKER_NUMBER
from reliamq.telemetry import names
from reliamq.telemetry.registry import tally

__all__ = ["Supervisor", "worker_command", "worker_program"]

logger = logging.getLogger("reliamq.run")
LOOK_EVERY = 0.1
ESCALATION = (signal.SIGTERM, signal.SIGINT, signal.SIGKILL)
"""The first signal lets handlers finish, the second cancels them.  After the third the supervisor kills the workers."""
worker_program: ContextVar[Sequence[str]] = ContextVar("worker_program", default=("-m", "reliamq.cli.worker_process"))
"""The arguments with which Python starts a worker.  Django replaces them, so that workers run through `manage.py`."""


def worker_command(target: str, level: LogLevel | None, form: LogFormat | None, *, counts: bool) -> list[str]:
    """Return the command that starts one worker process.

    target: the application, as `MODULE:APP`.  level, form: of its log.  counts: whether it keeps numbers for metrics.
    """
    options = [level and f"--log-level={level}", form and f"--log-format={form}", "--counts" * counts]
    command = [sys.executable, *worker_program.get(), target, f"--supervisor={os.getpid()}"]
    return [*command, *filter(None, options)]


@dataclass(slots=True)
class _Place:
    """One of the workers that shall run.  When its process ends, a new process takes its place.

    number: from 0; each of its processes finds it in the environment, as `RELIAMQ_WORKER_NUMBER`.
    told: how many signals its process was sent.
    started_at, start_at: when its process was started, and when to start the next one, in monotonic seconds.
    """

    number: int
    process: subprocess.Popen[bytes] | None = None
    told: int = 0
    started_at: float = 0.0
    start_at: float = 0.0
    pause: RetryDelay = field(default_factory=lambda: RetryDelay(**PAUSES))

    def __str__(self) -> str:
        return f"worker {self.number + 1}"

    def rest(self) -> float:
        """Let the next process wait, longer each time, and return for how many seconds."""
        seconds = self.pause.longer()
        self.start_at = time.monotonic() + seconds
        return seconds


class Supervisor:
    """Keeps worker processes running until a signal stops them.

    command: starts one.  workers: how many there are.  board: gets their reports; None: they send none.
    """

    def __init__(self, command: list[str], workers: int, board: Board | None = None) -> None:
        self._command, self._board = command, board
        self._places = [_Place(number) for number in range(workers)]
        self._signals = 0
        self._refused = False
        self._ran_well = False

    def run(self) -> int:
        """Keep the workers running until a signal or a wrong setting has ended them all.  Return the exit code."""
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, self._on_signal)
        tally.count(names.RESTARTS, number=0)
        while True:
            for place in self._places:
                self._look_at(place)
                self._tell(place)
            if self._refused and not self._signals:
                self._signals = 1
            if self._signals and not any(place.process for place in self._places):
                return REFUSED if self._refused else 0
            time.sleep(LOOK_EVERY)

    def _look_at(self, place: _Place) -> None:
        if place.process is None:
            if not self._signals and not self._refused and time.monotonic() >= place.start_at:
                self._start(place)
            return
        code = place.process.poll()
        if code is None:
            return
        pid, place.process = place.process.pid, None
        if self._board is not None:
            self._board.note_end(str(place))
        steady = time.monotonic() - place.started_at > STEADY_SECONDS
        self._ran_well |= steady and code not in (TRY_AGAIN, REFUSED)
        # A wrong configuration stops all workers.  If one ran well, it was changed just now, and the others go on
        if code == REFUSED and not self._ran_well:
            self._refused = True
        elif not self._signals:
            if steady:
                place.pause.reset()
            tally.count(names.RESTARTS)
            logger.error("worker %d %s; starting again in %.1f s", pid, _how(code), place.rest())

    def _start(self, place: _Place) -> None:
        try:
            place.process = self._spawn(place)
        except OSError as error:  # no memory, or too many processes
            logger.error("a worker cannot be started: %s; trying again in %.1f s", error, place.rest())
            return
        place.started_at, place.told = time.monotonic(), 0
        logger.info("worker %d started", place.process.pid)

    def _spawn(self, place: _Place) -> subprocess.Popen[bytes]:
        environment = {**os.environ, WORKER_NUMBER: str(place.number)}
        with ExitStack() as stack:
            pipes = [] if self._board is None else [stack.enter_context(self._board.pipe_for(str(place)))]
            command = [*self._command, *(f"--reports={pipe}" for pipe in pipes)]
            # A process group of its own: a Ctrl-C in the terminal reaches the supervisor alone, which hands it on once.
            return subprocess.Popen(command, env=environment, start_new_session=True, pass_fds=pipes)  # noqa: S603  # our own

    def _on_signal(self, _number: int, _frame: FrameType | None) -> None:
        self._signals += 1  # `run` passes it on, so that a worker that is just starting gets it too

    def _tell(self, place: _Place) -> None:
        """If a worker has not been sent all signals that the supervisor got, send it the next one."""
        if place.told < self._signals and place.process is not None and place.process.poll() is None:
            place.process.send_signal(ESCALATION[min(place.told, len(ESCALATION) - 1)])
            place.told += 1


def _how(code: int) -> str:
    if code == TRY_AGAIN:
        return "could not reach all of broker and database"
    return f"was killed by signal {-code}" if code < 0 else f"ended with {code}"
