"""The processes of a deployment, as an orchestrator sees them."""

from __future__ import annotations

import signal
import subprocess
import sys
from collections.abc import Collection, Mapping, Sequence
from contextlib import closing, suppress
from http.client import HTTPConnection
from pathlib import Path

import psutil

from tests.support.run import is_running
from tests.support.servers.cluster import free_ports, is_listening
from tests.support.timeouts import TIMEOUT_SECONDS

WEB_PORTS = range(11_000, 12_000)


class ProcessFailed(Exception):
    """A process exited unexpectedly."""


def cpu_seconds_of(process: psutil.Process) -> float:
    """Return the CPU time of a process and its descendants, including those that have ended."""
    seconds = sum(process.cpu_times()[:4])
    for descendant in process.children(recursive=True):
        with suppress(psutil.NoSuchProcess):
            seconds += sum(descendant.cpu_times()[:4])
    return seconds


class Process:
    """A program that writes `NAME.log` and the health file `NAME.health` in a folder."""

    clean_exit_codes: tuple[int, ...] = (0,)

    def __init__(self, name: str, command: Sequence[str], environment: Mapping[str, str], folder: Path) -> None:
        self.name = name
        self.log = folder / f"{name}.log"
        self._health_file = folder / f"{name}.health"
        self._children: list[psutil.Process] = []
        with self.log.open("w") as log:
            # Linux may divide the CPU by session, and all web processes would then get as much as one worker
            self._popen = subprocess.Popen(
                command, env=environment, cwd=folder, stdout=log, stderr=log, start_new_session=True
            )

    def health(self) -> str:
        return self._health_file.read_text() if self._health_file.exists() else "not ready: no health file"

    def is_ready(self) -> bool:
        is_ready = "not ready" not in self.health()
        if is_ready and not self._children:
            self._children = self.family()[1:]
        return is_ready

    def check_running(self) -> None:
        """Raise `ProcessFailed` if it has exited, or if a child has exited since it was first ready."""
        if self._popen.poll() is not None:
            raise self._failure(f"exited with code {self._popen.returncode}")
        if not all(map(is_running, self._children)):
            raise self._failure("lost a child process")

    def has_finished(self) -> bool:
        """Return whether it has exited. Raise `ProcessFailed` if it did so with an error."""
        if self._popen.poll() not in (None, *self.clean_exit_codes):
            raise self._failure(f"exited with code {self._popen.returncode}")
        return self._popen.returncode is not None

    def terminate(self) -> None:
        self._popen.terminate()

    def kill(self) -> None:
        for member in self.family():
            with suppress(psutil.NoSuchProcess):
                member.kill()
        self._popen.wait()

    def cpu_seconds(self) -> float:
        return sum(sum(member.cpu_times()[:2]) for member in self.family())

    def connections(self, ports: Collection[int]) -> int:
        """Count its and its children's connections to these ports."""
        sockets = [socket for member in self.family() for socket in member.net_connections("tcp")]
        return sum(socket.status == psutil.CONN_ESTABLISHED and socket.raddr.port in ports for socket in sockets)

    def family(self) -> list[psutil.Process]:
        """Return the process and then its children, or nothing if it has exited."""
        if self._popen.poll() is not None:
            return []
        process = psutil.Process(self._popen.pid)
        return [process, *process.children(recursive=True)]

    def _failure(self, event: str) -> ProcessFailed:
        return ProcessFailed(f"{self.name} {event}\n{self.log.read_text(errors='replace')[-3000:]}")


class ProbedProcess(Process):
    """A command with the option `--health`."""

    def __init__(self, name: str, command: Sequence[str], environment: Mapping[str, str], folder: Path) -> None:
        (self._port,) = free_ports(1, WEB_PORTS)
        super().__init__(name, [*command, f"--health={self._port}"], environment, folder)

    def health(self) -> str:
        try:
            with closing(HTTPConnection("127.0.0.1", self._port, timeout=TIMEOUT_SECONDS)) as connection:
                connection.request("GET", "/readyz")
                with connection.getresponse() as response:
                    return "ready" if response.status == 200 else f"not ready: {response.read().decode()}"
        except OSError as error:
            return f"not ready: {error!r}"


class WebProcess(Process):
    """uvicorn, which listens once the application has started, and raises SIGTERM again after a clean stop."""

    clean_exit_codes = (0, -signal.SIGTERM)

    def __init__(self, name: str, environment: Mapping[str, str], folder: Path) -> None:
        (self.port,) = free_ports(1, WEB_PORTS)
        options = [f"--port={self.port}", "--no-access-log", "--loop=asyncio"]
        command = [sys.executable, "-m", "uvicorn", "tests.system.scale.web:api", *options]
        super().__init__(name, command, environment, folder)

    def health(self) -> str:
        return "listening" if is_listening(self.port) else "not ready: not listening"
