"""Runs a worker and a relay of the service with the production profile, and observes their connections."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from http.client import HTTPConnection
from pathlib import Path

import psutil
import sqlalchemy as sa

from tests import ROOT
from tests.integrations.cli import RELIAMQ
from tests.support.servers.cluster import free_ports
from tests.support.timeouts import PROGRAM_TIMEOUT_SECONDS, TIMEOUT_SECONDS
from tests.support.waiting import wait_until
from tests.system.migration.processes import HEALTH_PORTS

SERVICE = "tests.system.idle.service"
COMMANDS = ("run", "relay")
MESSAGES = 3
OTHER_SESSIONS = "SELECT count(*) - 1 FROM pg_stat_activity WHERE datname = current_database()"
SETTLE_SECONDS = 5.0
"""The processes count as started this long after they are ready and have handled the messages."""


class Deployment:
    """The processes on one broker.

    Attributes:
        idle_since: When the idle period begins, as Unix time.
    """

    def __init__(self, folder: Path, broker: str, durability: str, database: str) -> None:
        self.idle_since = float("inf")
        self._folder = folder
        url = sa.make_url(database).set(drivername="postgresql+psycopg")
        self._engine = sa.create_engine(url, poolclass=sa.NullPool)
        self._ports = dict(zip(COMMANDS, free_ports(len(COMMANDS), HEALTH_PORTS), strict=True))
        self._processes: dict[str, psutil.Popen] = {}
        self._environment = {name: value for name, value in os.environ.items() if not name.startswith("RELIAMQ_")} | {
            "PYTHONPATH": os.pathsep.join(filter(None, [str(ROOT), os.environ.get("PYTHONPATH")])),
            "RELIAMQ_PROFILE": "production",
            "RELIAMQ_BROKER": broker,
            "RELIAMQ_DURABILITY": durability,
            "RELIAMQ_DATABASE": database,
            "RELIAMQ_UVLOOP": "false",  # its connections raise no audit event
        }

    @contextmanager
    def running(self) -> Iterator[None]:
        """Start the processes, and enter the block when they are ready and have handled a few messages."""
        with self._engine.begin() as connection:
            connection.execute(sa.text("CREATE TABLE booking (account text)"))

        command = [sys.executable, "-m", SERVICE]
        subprocess.run(command, env=self._environment, cwd=self._folder, check=True, timeout=PROGRAM_TIMEOUT_SECONDS)

        def has_started() -> bool:
            return self.responds("/readyz") and self._count_bookings() == MESSAGES

        with ExitStack() as stack:
            for name in COMMANDS:
                self._processes[name] = stack.enter_context(self._process(name))

            wait_until(has_started, PROGRAM_TIMEOUT_SECONDS, describe=self.logs)
            self.idle_since = time.time() + SETTLE_SECONDS
            yield

    @contextmanager
    def _process(self, name: str) -> Iterator[psutil.Popen]:
        port = str(self._ports[name])
        command = [*RELIAMQ, name, f"{SERVICE}:app", "--health", port, "--metrics", port]
        with (self._folder / f"{name}.log").open("w") as log:
            process = psutil.Popen(command, env=self._environment, cwd=self._folder, stdout=log, stderr=log)

        with process:
            try:
                yield process
            finally:
                for member in _family(process):
                    with suppress(psutil.NoSuchProcess):
                        member.kill()

    def responds(self, path: str) -> bool:
        """Request a page from both commands, and return whether each has served it."""
        return all(_status(port, path) == 200 for port in self._ports.values())

    def logs(self) -> str:
        return "\n".join(f"{log.name}:\n{log.read_text()[-4000:]}" for log in self._folder.glob("*.log"))

    def opened(self, start: float, end: float) -> Counter[str]:
        """Count the engines and connections that were opened between two Unix times, by kind and stack."""
        events = map(json.loads, (self._folder / "opened.jsonl").read_text().split("\n")[:-1])
        return Counter(
            "\n    ".join([event["kind"], *event["stack"]]) for event in events if start <= event["at"] < end
        )

    def held(self) -> dict[str, int]:
        """Count the open connections to the database, which is on a Unix socket, and each process's to the broker."""
        with self._engine.connect() as connection:
            counts = Counter({"database": connection.scalar(sa.text(OTHER_SESSIONS))})

        for name, process in self._processes.items():
            for member in _family(process):
                counts[f"{name if member is process else 'worker'} to broker"] += sum(
                    socket.status == psutil.CONN_ESTABLISHED and socket.laddr.port != self._ports[name]
                    for socket in member.net_connections("tcp")
                )
        return dict(counts)

    def _count_bookings(self) -> int:
        with self._engine.connect() as connection:
            return connection.scalar(sa.text("SELECT count(*) FROM booking"))


def _family(process: psutil.Process) -> list[psutil.Process]:
    return [process, *process.children(recursive=True)]


def _status(port: int, path: str) -> int | None:
    with suppress(OSError), closing(HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_SECONDS)) as connection:
        connection.request("GET", path)
        with connection.getresponse() as response:
            response.read()
            return response.status
    return None
