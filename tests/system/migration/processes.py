"""One process of a service, as an orchestrator sees it."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import closing, suppress
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import psutil

from tests.integrations.cli import RELIAMQ
from tests.support.servers.cluster import free_ports

PACKAGE = "tests.system.migration.services"
HEALTH_PORTS = range(11_000, 12_000)


def reliamq_command(service: str, command: str, *arguments: str) -> list[str]:
    """Return the command line for a service. `command` may have two words."""
    return [*RELIAMQ, *command.split(), f"{PACKAGE}.{service}:app", *arguments]


class Process:
    """A running program.

    Args:
        service: `shop` or `billing`.
        role: `run`, `relay`, `web`, or `status` for `reliamq status --watch`.
        environment: Its variables.
        log: The file for its output.
    """

    def __init__(self, service: str, role: str, environment: Mapping[str, str], log: Path) -> None:
        self.service = service
        self.role = role
        self.environment = environment
        self.log = log
        self._ready_file = log.with_suffix(".ready")

        if role == "web":
            command = [sys.executable, "-m", f"{PACKAGE}.web", str(self._ready_file)]
        elif role == "status":
            command = reliamq_command(service, "status", "--watch", "--json")
        else:
            (self._port,) = free_ports(1, HEALTH_PORTS)
            command = reliamq_command(service, role, "--log-format", "json", "--health", str(self._port))

        with log.open("w") as output:
            self._popen = subprocess.Popen(
                command, env=environment, cwd=log.parent, stdout=output, stderr=output, start_new_session=True
            )

    def __str__(self) -> str:
        return self.log.stem

    @property
    def exit_code(self) -> int | None:
        return self._popen.poll()

    def is_ready(self) -> bool:
        if self.role == "web":
            return self._ready_file.exists()

        with suppress(OSError), closing(HTTPConnection("127.0.0.1", self._port, timeout=5)) as connection:
            connection.request("GET", "/readyz")
            with connection.getresponse() as response:
                return response.status == 200
        return False

    def terminate(self) -> None:
        self._popen.terminate()

    def kill(self) -> None:
        """End the program and its worker processes with SIGKILL."""
        if self.exit_code is None:
            children = psutil.Process(self._popen.pid).children(recursive=True)
            self._popen.kill()
            for child in children:
                with suppress(psutil.NoSuchProcess):
                    child.kill()
        self._popen.wait()


def read_records(log: Path) -> Iterator[dict[str, Any]]:
    """Yield the complete lines of a log. One that is not JSON, such as a traceback, counts as an error."""
    for line in log.read_text(errors="replace").split("\n")[:-1]:
        try:
            yield json.loads(line)
        except ValueError:
            yield {"level": "error", "message": line}
