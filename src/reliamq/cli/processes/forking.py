"""Starts the first processes of `reliamq run` with `fork`, so that the libraries are imported only once.

The supervisor forks before it imports the application, while it has no connection and no other thread. The child then
unwinds the supervisor's stack, and runs as a worker from the program's entry point, so it also exits as usual.
"""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Callable, Mapping, Sequence
from contextvars import ContextVar

__all__ = ["Forked", "ForkedProcess", "can_fork", "run_until_fork"]

_may_fork = ContextVar("may_fork", default=False)


class Forked(BaseException):
    """Raised in the child.

    Attributes:
        arguments: Those of `reliamq.cli.worker_process`.
    """

    def __init__(self, arguments: Sequence[str]) -> None:
        super().__init__()
        self.arguments = arguments


def run_until_fork(command: Callable[[], object]) -> Sequence[str] | None:
    """Run a command of the program, and allow it to fork. In a forked worker, return the worker's arguments."""
    token = _may_fork.set(True)
    try:
        command()
    except Forked as forked:
        return forked.arguments
    finally:
        _may_fork.reset(token)
    return None


def can_fork(app_module: str) -> bool:
    """Return whether forking is safe. An agent such as `ddtrace-run` has started threads, whose locks may be held."""
    if sys.platform != "linux" or not _may_fork.get() or app_module in sys.modules:
        return False

    try:
        return len(os.listdir("/proc/self/task")) == 1
    except OSError:  # /proc is not mounted
        return False


class ForkedProcess:
    """A forked worker in a new session, with the part of `subprocess.Popen` that a supervisor needs.

    Args:
        arguments: The worker's arguments.
        environment: Its environment variables.
        descriptors: It gets a copy of each file descriptor, as `--NAME=NUMBER`.

    Raises:
        Forked: In the child.
    """

    def __init__(
        self, arguments: Sequence[str], environment: Mapping[str, str], descriptors: Mapping[str, int]
    ) -> None:
        self.returncode: int | None = None
        self.pid = os.fork()
        if self.pid == 0:
            os.setsid()
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            os.environ.update(environment)
            raise Forked([*arguments, *(f"--{name}={os.dup(number)}" for name, number in descriptors.items())])

    def poll(self) -> int | None:
        return self._reap(os.WNOHANG)

    def wait(self) -> int | None:
        return self._reap(0)

    def send_signal(self, number: int) -> None:
        if self.poll() is None:  # otherwise, another process may have its id by now
            os.kill(self.pid, number)

    def _reap(self, options: int) -> int | None:
        if self.returncode is None:
            try:
                pid, status = os.waitpid(self.pid, options)
            except ChildProcessError:  # the application ignores SIGCHLD, so the status is lost
                pid = self.pid
                status = 0

            if pid:
                self.returncode = os.waitstatus_to_exitcode(status)
        return self.returncode
