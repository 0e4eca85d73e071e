"""A server process that any test process can start, kill, pause and resume. A file holds its process id."""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import psutil

from tests.support.run import identity_of, is_running, register_server
from tests.support.selection import require_tier
from tests.support.waiting import wait_until

__all__ = ["ServerDidNotStart", "ServerProcess", "wait_for_servers"]

STOP_SECONDS = 30.0


class ServerDidNotStart(RuntimeError):
    """A server exited, or was not ready in time. The message has the end of its log."""


class ServerProcess:
    """One server, detached from the process that started it.

    Args:
        name: Identifies the server in errors.
        folder: Its working directory, with the files `log` and `pid`.
        command: The program and its arguments.
        environment: Additional environment variables.
    """

    def __init__(
        self, name: str, folder: Path, command: Sequence[str], environment: Mapping[str, str] | None = None
    ) -> None:
        self.name = name
        self.folder = folder
        self.command = list(command)
        self.environment = {**os.environ, **(environment or {})}
        self._pid_file = folder / "pid"

    @property
    def pid(self) -> int:
        return int(self._pid_file.read_text().split()[0])

    @property
    def running(self) -> bool:
        """Whether the process exists, paused or not."""
        return self._process() is not None

    def start(self) -> None:
        """Start the server unless it is running. This does not wait until it is ready."""
        require_tier("test", "a server")
        if self.running:
            return

        detached = ["/bin/sh", "-c", '"$@" >> log 2>&1 & echo $!', "sh", *self.command]
        pid = int(subprocess.check_output(detached, cwd=self.folder, env=self.environment, start_new_session=True))
        register_server(pid)
        with suppress(psutil.NoSuchProcess):  # `wait_for_servers` reports an early exit, with the log
            self._pid_file.write_text(identity_of(psutil.Process(pid)))

    def kill(self) -> None:
        """Send SIGKILL, and wait for the exit."""
        self._end(signal.SIGKILL)

    def stop(self) -> None:
        """Send SIGTERM, and wait for the exit. Kill the server if it takes too long."""
        self.resume()
        try:
            self._end(signal.SIGTERM)
        except TimeoutError:
            self.kill()

    def pause(self) -> None:
        """Send SIGSTOP, and wait until it has taken effect. The server keeps its connections, and does not reply."""
        if process := self._process():
            process.suspend()
            # One thread receives the signal. Until it is scheduled, the others still answer requests.
            wait_until(lambda: process.status() == psutil.STATUS_STOPPED, STOP_SECONDS)

    def resume(self) -> None:
        """Send SIGCONT."""
        if process := self._process():
            process.resume()

    def log_tail(self, characters: int = 4000) -> str:
        """Return the end of the log."""
        log = self.folder / "log"
        return log.read_text(errors="replace")[-characters:] if log.exists() else "(no log)"

    def _end(self, number: signal.Signals) -> None:
        if process := self._process():
            with suppress(psutil.NoSuchProcess):
                process.send_signal(number)
                # The main thread becomes a zombie while other threads still hold the ports and file locks.
                wait_until(lambda: not is_running(process) and process.num_threads() <= 1, STOP_SECONDS)

    def _process(self) -> psutil.Process | None:
        try:
            process = psutil.Process(self.pid)
            return process if is_running(process) and identity_of(process) == self._pid_file.read_text() else None
        except FileNotFoundError, IndexError, psutil.NoSuchProcess:
            return None


def wait_for_servers(ready: Callable[[], object], seconds: float, servers: Sequence[ServerProcess]) -> None:
    """Wait until `ready` returns true.

    Raises:
        ServerDidNotStart: One of the servers exited, or the time is up.
    """

    def is_ready() -> bool:
        if ready():
            return True
        if exited := [server for server in servers if not server.running]:
            raise ServerDidNotStart(f"a server exited\n{_logs_of(exited)}")
        return False

    try:
        wait_until(is_ready, seconds)
    except TimeoutError as error:
        raise ServerDidNotStart(f"not ready after {seconds:.0f} s\n{_logs_of(servers)}") from error


def _logs_of(servers: Sequence[ServerProcess]) -> str:
    return "\n".join(f"--- {server.name}\n{server.log_tail()}" for server in servers)
