"""Worker processes on each broker are paused and resumed by the commands."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
import uuid
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import anyio
import pytest

from reliamq import Reliamq, Settings
from tests import ROOT
from tests.core.outages.conftest import each_once_in_order
from tests.core.stores.service import ACCOUNTS, add_handler
from tests.support.broker_app import Order
from tests.support.brokers import ON, SESSION_SECONDS
from tests.support.forked_cli import run_forked
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import wait_until

TARGET = "tests.core.stores.service:app"
COUNT = 2000
LEASE_SECONDS = 10
PAUSED_LOG = "group 'billing' stops consuming"
BROKERS = ["embedded", *(pytest.param(name, marks=[pytest.mark.xdist_group(name), pytest.mark.soak]) for name in ON)]


class Deployment:
    """The service in a folder, with a topic of its own."""

    def __init__(self, broker: str, folder: Path) -> None:
        self.folder = folder
        self.topic = f"test-{uuid.uuid4()}"
        self.settings = Settings(broker=broker, database=f"sqlite:///{folder}/app.db")
        self.environment = os.environ | {
            "RELIAMQ_BROKER": broker,
            "RELIAMQ_DATABASE": str(self.settings.database),
            "RELIAMQ_WORKER__LEASE": f"{LEASE_SECONDS}s",
            "RELIAMQ_WORKER__PREFETCH": "40",
            "SERVICE_TOPIC": self.topic,
            "PYTHONPATH": str(ROOT),
        }

    async def publish(self, numbers: range) -> None:
        async with (
            add_handler(Reliamq(self.settings), self.topic, self.folder) as app,
            anyio.create_task_group() as tasks,
        ):
            for number in numbers:
                tasks.start_soon(app.topics[self.topic].publish, Order(number=number, account=str(number % ACCOUNTS)))

    def reliamq(self, *arguments: str) -> str:
        done = run_forked(arguments, folder=self.folder, files=self.folder, environment=self.environment)
        assert done.returncode == 0, done.stderr
        return done.stdout

    @contextmanager
    def worker(self, name: str) -> Iterator[None]:
        command = [Path(sys.executable).with_name("reliamq"), "run", TARGET, "--health-file", f"{name}.health"]
        with (self.folder / "log").open("ab") as log:
            process = subprocess.Popen(command, cwd=self.folder, env=self.environment, stdout=log, stderr=log)
        try:
            yield
        finally:
            (self.folder / "hold").unlink(missing_ok=True)
            process.terminate()
            assert process.wait(TIMEOUT_SECONDS) == 0

    def rows(self, kind: str) -> list[list[int]]:
        path = self.folder / kind
        return [list(map(int, line.split())) for line in path.read_text().split("\n")[:-1]] if path.exists() else []

    def wait_until_paused(self, workers: int) -> None:
        wait_until(lambda: (self.folder / "log").read_text().count(PAUSED_LOG) == workers)


@pytest.fixture(params=BROKERS)
def service(request: pytest.FixtureRequest, tmp_path: Path) -> Deployment:
    if request.param == "embedded":
        return Deployment(f"embedded:///{tmp_path}/broker.db", tmp_path)
    broker = ON[request.param](request.getfixturevalue(request.param))
    return Deployment(broker.url_with(partitions=4), tmp_path)


@pytest.mark.full
def test_a_pause_under_load_lets_handlers_finish_starts_nothing_and_costs_no_attempt(service: Deployment) -> None:
    """C16"""
    slowly = service.folder / "slowly"
    hold = service.folder / "hold"
    slowly.touch()
    anyio.run(service.publish, range(COUNT - 100))
    with ExitStack() as workers:
        for name in ("first", "second"):
            workers.enter_context(service.worker(name))
        wait_until(lambda: len({process for *_, process in service.rows("started")}) == 2)
        hold.touch()
        wait_until(lambda: len(service.rows("started")) > len(service.rows("done")))

        service.reliamq("pause", TARGET, "billing")
        service.wait_until_paused(2)
        started = len(service.rows("started"))
        hold.unlink()
        wait_until(lambda: len(service.rows("done")) >= started)
        workers.enter_context(service.worker("third"))
        service.wait_until_paused(3)
        anyio.run(service.publish, range(COUNT - 100, COUNT))
        time.sleep(max(LEASE_SECONDS, SESSION_SECONDS) + 1)  # a message that is still held would be redelivered

        status = json.loads(service.reliamq("status", TARGET, "--json"))
        assert (list(status["paused"]), status["groups"][0]["unfinished"]) == (["billing"], COUNT - started)
        for name in ("first", "second", "third"):
            service.reliamq("health", f"{name}.health", "--ready")
        assert len(service.rows("started")) == len(service.rows("done")) == started

        slowly.unlink()
        service.reliamq("resume", TARGET, "billing")
        resumed_at = time.monotonic()
        wait_until(lambda: len(service.rows("started")) > started)
        print(f"the first handler started {time.monotonic() - resumed_at:.1f} s after the resume")  # noqa: T201
        wait_until(lambda: len(service.rows("done")) >= COUNT)
        print(f"all were done after {time.monotonic() - resumed_at:.1f} s")  # noqa: T201

    assert each_once_in_order([number for (number,) in service.rows("done")], COUNT, ACCOUNTS)
    assert {(attempt, crashes) for _, attempt, crashes, _ in service.rows("started")} == {(1, 0)}
