"""Runs commands on `tests.core.monitoring.service`, and reads their health and metrics endpoints."""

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
from tests.support.broker_app import Broker
from tests.support.brokers import ON, broker_params, topic as topic
from tests.support.forked_cli import run_forked
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import wait_until

TARGET = "tests.core.monitoring.service:app"


@pytest.fixture(params=broker_params("redis", "nats", "postgresql", others=pytest.mark.soak))
def broker(request: pytest.FixtureRequest) -> Broker:
    return ON[request.param](request.getfixturevalue(request.param)).with_long_timeouts()


class RunningCommand:
    """A running command, and the file with its output."""

    def __init__(self, process: subprocess.Popen[bytes], log: Path) -> None:
        self.process = process
        self.log = log

    @property
    def address(self) -> str:
        """The host and port of the endpoints."""
        wait_until(lambda: "serving" in self.log.read_text() or self.process.poll() is not None)
        return re.findall(r"serving .* at http://([\d.:]+)", self.log.read_text())[0]

    @property
    def workers(self) -> list[int]:
        """The ids of all worker processes that were started."""
        return [int(pid) for pid in re.findall(r"worker (\d+) started", self.log.read_text())]

    def get(self, path: str) -> httpx.Response:
        url = f"http://{self.address}{path}"
        return httpx.get(url, trust_env=False, verify=False, timeout=TIMEOUT_SECONDS)  # noqa: S501  # no TLS

    def passes(self, path: str) -> bool:
        return {200: True, 503: False}[self.get(path).status_code]

    def metric(self, name: str, **labels: str) -> float | None:
        """Return the sum of the samples with this name and these labels, or None if there is none."""
        samples = [
            sample for family in text_string_to_metric_families(self.get("/metrics").text) for sample in family.samples
        ]
        values = [sample.value for sample in samples if sample.name == name and labels.items() <= sample.labels.items()]
        return sum(values) if values else None


class Service:
    """The application in a folder, on a broker."""

    def __init__(self, folder: Path, broker: str, topic: str = "jobs", **settings: str) -> None:
        self.folder = folder
        self.topic = topic
        self.settings = {"broker": broker, "database": f"sqlite:///{folder}/database.db", **settings}
        self.environment = {
            **os.environ,
            **{f"RELIAMQ_{name.upper()}": value for name, value in self.settings.items()},
            "SERVICE_TOPIC": topic,
            "PYTHONPATH": str(ROOT),
        }

    def _app(self) -> Reliamq:
        app = Reliamq(Settings(**self.settings))
        app.topic(self.topic, Job, key=lambda job: str(job.number), groups=["g"])
        return app

    def publish(self, *jobs: Job, age: timedelta = timedelta(0), **headers: str) -> None:
        """Declare the topic, and publish the jobs with a timestamp that is `age` in the past."""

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
        """Return the job number of each handler call."""
        path = self.folder / "started"
        return [int(line) for line in path.read_text().splitlines()] if path.exists() else []

    def reliamq(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        files = Path(mkdtemp(dir=self.folder))
        return run_forked(arguments, folder=self.folder, files=files, environment=self.environment)

    @contextmanager
    def running(self, command: str, *options: str) -> Iterator[RunningCommand]:
        log = Path(mkdtemp(dir=self.folder)) / "log"
        line = [str(Path(sys.executable).with_name("reliamq")), command, TARGET, *options]
        with log.open("wb") as file:
            process = subprocess.Popen(line, cwd=self.folder, env=self.environment, stdout=file, stderr=file)
        try:
            yield RunningCommand(process, log)
        except BaseException as error:
            error.add_note(log.read_text()[-5000:])
            raise
        finally:
            (self.folder / "stuck").unlink(missing_ok=True)
            process.send_signal(signal.SIGTERM)
            process.wait(TIMEOUT_SECONDS)


@pytest.fixture
def service(tmp_path: Path) -> Service:
    """The service on the embedded broker."""
    return Service(tmp_path, f"embedded:///{tmp_path}/broker.db")
