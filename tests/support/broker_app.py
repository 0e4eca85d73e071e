"""Applications that tests of several brokers run: in this process, and in worker processes."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import KW_ONLY, dataclass, field, replace
from datetime import timedelta
from pathlib import Path
from urllib.parse import parse_qsl

import anyio
from pydantic import BaseModel

from reliamq import Reliamq
from reliamq.settings import Settings, WorkerSettings
from tests import ROOT
from tests.support.forked_cli import run_forked
from tests.support.timeouts import TIMEOUT_SECONDS

TARGET = "tests.backends.all.service:app"


@dataclass(frozen=True)
class Broker:
    """A running broker, with the settings that an application needs for it.

    Attributes:
        name: The name of the backend.
        url: The URL, without a query.
        options: The backend settings of the topology, and short timeouts that detect a killed consumer soon.
        durability: The setting `durability` that the topology offers, or None for the default.
    """

    name: str
    url: str
    _: KW_ONLY
    options: dict[str, object] = field(default_factory=dict)
    durability: str | None = None

    @property
    def query(self) -> str:
        """The options, for appending to a URL that has a query."""
        return "".join(f"&{name}={value}" for name, value in self.options.items())

    @property
    def environment(self) -> dict[str, str]:
        """The variables that a process needs in addition to the URL."""
        return {"RELIAMQ_DURABILITY": self.durability} if self.durability else {}

    def url_with(self, **options: object) -> str:
        """Return the URL with the broker's options and these."""
        query = "&".join(f"{name}={value}" for name, value in {**self.options, **options}.items())
        return f"{self.url}?{query}" if query else self.url

    def with_long_timeouts(self) -> Broker:
        """Return this broker with timeouts that a busy machine does not exceed, for tests that kill no consumer."""
        timeouts = {name: 30 for name in self.options if name.endswith("timeout_seconds")}
        return replace(self, options={**self.options, **timeouts})


class Order(BaseModel):
    number: int
    account: str


def make_app(
    broker: Broker, folder: Path, *, partitions: int = 4, lease: float = 30.0, url: str | None = None, **options: object
) -> Reliamq:
    """Create an application with a SQLite database in the folder. The options are backend settings."""
    return Reliamq(
        Settings(
            broker=url or broker.url,
            database=f"sqlite:///{folder}/database.db",
            durability=broker.durability,
            worker=WorkerSettings(lease=timedelta(seconds=lease), stop_deadline=timedelta(seconds=10)),
            backends={broker.name: {**broker.options, "partitions": partitions, **options}},
        )
    )


@asynccontextmanager
async def running_worker(app: Reliamq) -> AsyncIterator[None]:
    """Run the application's worker, and stop it gracefully at the end."""
    stop = anyio.Event()
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(app.run_worker, stop)
        yield
        stop.set()


async def publish(app: Reliamq, topic: str, numbers: range, accounts: int) -> None:
    async with anyio.create_task_group() as tasks:
        for number in numbers:
            order = Order(number=number, account=f"account {number % accounts}")
            tasks.start_soon(app.topics[topic].publish, order)


class Service:
    """Runs `tests.backends.all.service` in worker processes. The query `options` overrides the broker's options."""

    def __init__(self, broker: Broker, folder: Path, topic: str, options: str = "") -> None:
        self.folder = folder
        self.environment = {
            **os.environ,
            **broker.environment,
            "SERVICE_FOLDER": str(folder),
            "SERVICE_TOPIC": topic,
            "RELIAMQ_BROKER": broker.url_with(**{"partitions": 1, **dict(parse_qsl(options))}),
            "PYTHONPATH": str(ROOT),
        }

    def publish(self, *jobs: dict[str, object]) -> None:
        (self.folder / "jobs.ndjson").write_text("\n".join(json.dumps(job) for job in jobs))
        self._reliamq("publish", self.environment["SERVICE_TOPIC"], "--file", "jobs.ndjson", "--app", TARGET)

    def dead_letters(self) -> list[dict[str, str]]:
        listed = self._reliamq(
            "dead-letters", "list", "--app", TARGET, "--json", "--topic", self.environment["SERVICE_TOPIC"]
        )
        return json.loads(listed)  # type: ignore[no-any-return]

    def backlog(self) -> int:
        (group,) = json.loads(self._reliamq("status", TARGET, "--json"))["groups"]
        return group["unfinished"]

    def _reliamq(self, *arguments: str) -> str:
        done = run_forked(arguments, folder=self.folder, files=self.folder, environment=self.environment)
        assert done.returncode == 0, done.stderr
        return done.stdout

    @contextmanager
    def worker(
        self, command: tuple[str, ...] = ("-m", "reliamq.cli.worker_process"), **environment: str
    ) -> Iterator[subprocess.Popen[bytes]]:
        with (self.folder / "log").open("ab") as log:
            process = subprocess.Popen(
                [sys.executable, *command, TARGET],
                cwd=self.folder,
                env={**self.environment, **environment},
                stdout=log,
                stderr=log,
            )
        try:
            yield process
        finally:
            process.send_signal(signal.SIGTERM)
            process.wait(TIMEOUT_SECONDS)

    def lines(self, kind: str) -> list[int]:
        path = self.folder / kind
        return [int(line) for line in path.read_text().splitlines()] if path.exists() else []
