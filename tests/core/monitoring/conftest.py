"""The commands of reliamq on :mod:`tests.core.monitoring.service`, and the pages that they serve."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from tempfile import mkdtemp

import anyio
import httpx
import pytest
from prometheus_client.parser import text_string_to_metric_families
from sqlalchemy.orm import Session

from reliamq import Reliamq, Settings, outbox
from reliamq.database import open_sync_engine
from tests import ROOT
from tests.core.monitoring.service import Job
from tests.support.brokers import broker as broker, topic as topic
from tests.support.forked_cli import run_forked
from tests.support.waiting import wait_until

TARGET = "tests.core.monitoring.service:app"


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """What runs whole commands on each broker is a long form on those whose own tests take longest."""
    for item in items:
        if item.path.parent == Path(__file__).parent and re.search(r"\[(kafka|rabbitmq)", item.name):
            item.add_marker(pytest.mark.soak)


class Running:
    """A command that runs.  log: the file that it prints to."""

    def __init__(self, process: subprocess.Popen[bytes], log: Path) -> None:
        self.process, self.log = process, log

    @property
    def address(self) -> str:
        """Where it serves its pages."""
        wait_until(lambda: "serving" in self.log.read_text() or self.process.poll() is not None)
        return re.findall(r"serving .* at http://([\d.:]+)", self.log.read_text())[0]

    @property
    def workers(self) -> list[int]:
        """The ids of all worker processes that were started."""
        return [int(pid) for pid in re.findall(r"worker (\d+) started", self.log.read_text())]

    def get(self, path: str) -> httpx.Response:
        return httpx.get(f"http://{self.address}{path}", trust_env=False, verify=False, timeout=30)  # noqa: S501  # no TLS

    def says(self, path: str) -> bool:
        return {200: True, 503: False}[self.get(path).status_code]

    def number(self, name: str, **labels: str) -> float | None:
        """The sum of the samples with this name and these labels; None if there is none."""
        samples = [
            one for family in text_string_to_metric_families(self.get("/metrics").text) for one in family.samples
        ]
        values = [one.value for one in samples if one.name == name and labels.items() <= one.labels.items()]
        return sum(values) if values else None


class Service:
    """The application in a folder, on a broker."""

    def __init__(self, folder: Path, broker: str, topic: str = "jobs", **variables: str) -> None:
        self.folder, self.topic = folder, topic
        self.settings = {"broker": broker, "database": f"sqlite:///{folder}/database.db"}
        self.environment = {
            **os.environ,
            **{f"RELIAMQ_{name.upper()}": value for name, value in self.settings.items()},
            "RELIAMQ_WORKER__LEASE": "3s",
            "SERVICE_TOPIC": topic,
            "PYTHONPATH": str(ROOT),
            **variables,
        }

    def _app(self) -> Reliamq:
        app = Reliamq(Settings(**self.settings))
        app.topic(self.topic, Job, key=lambda job: str(job.number), groups=["g"])
        return app

    def publish(self, *jobs: Job, age: timedelta = timedelta(0), **headers: str) -> None:
        """Declare all, and publish the jobs as if they were made some time ago."""

        async def publish() -> None:
            async with self._app() as app:
                for job in jobs:
                    message = app.topics[self.topic].message(job, id=f"job-{job.number}", headers=headers)
                    await app.publish(replace(message, time=datetime.now(UTC) - age))

        anyio.run(publish)

    def add(self, *jobs: Job) -> None:
        """Commit the jobs to the outbox."""
        with open_sync_engine(self.settings["database"]) as engine, Session(engine) as session, session.begin():
            outbox.add_all(session, self._app().topics[self.topic], jobs)

    def started(self) -> list[int]:
        """The jobs whose handler was started, as often as it was."""
        path = self.folder / "started"
        return [int(line) for line in path.read_text().splitlines()] if path.exists() else []

    def reliamq(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        files = Path(mkdtemp(dir=self.folder))
        return run_forked(arguments, folder=self.folder, files=files, environment=self.environment)

    @contextmanager
    def running(self, command: str, *options: str) -> Iterator[Running]:
        log = Path(mkdtemp(dir=self.folder)) / "log"
        line = [str(Path(sys.executable).with_name("reliamq")), command, TARGET, *options]
        with log.open("wb") as file:
            process = subprocess.Popen(line, cwd=self.folder, env=self.environment, stdout=file, stderr=file)
        try:
            yield Running(process, log)
        except BaseException as error:
            error.add_note(log.read_text()[-5000:])
            raise
        finally:
            (self.folder / "stuck").unlink(missing_ok=True)
            process.send_signal(signal.SIGTERM)
            process.wait(60)


@pytest.fixture
def service(tmp_path: Path) -> Service:
    """On the embedded broker."""
    return Service(tmp_path, f"embedded:///{tmp_path}/broker.db")
