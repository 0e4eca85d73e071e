"""Runs that pile up in the outbox or on the broker follow `missed=`."""

from __future__ import annotations

import time
from datetime import UTC, datetime, timedelta
from itertools import pairwise
from pathlib import Path

import anyio
import pytest

from reliamq import Backoff, Delivery, Reliamq, ScheduledRun, Settings, Tenant
from reliamq.schedules import Missed
from reliamq.schedules.backlog import Backlog, Observation
from reliamq.testing import run
from tests.support.memory_log import MemoryBroker
from tests.support.outbox import running
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("virtual_time")]
INTERVAL = 10


class Job:
    """Records the numbers of its runs by tenant. The clock starts just after run 0."""

    def __init__(self, folder: Path, missed: Missed = "latest", tenants: tuple[str, ...] = (), minutes: int = 0):
        interval = 60 * minutes or INTERVAL
        time.sleep(interval - time.time() % interval + 1)
        began = time.time()

        listed = [Tenant(name, database=f"sqlite:///{folder}/{name}.db") for name in tenants]
        settings = Settings(database=f"sqlite:///{folder}/app.db")
        self.app = Reliamq(settings, backend=MemoryBroker().backend(), tenants=(lambda: listed) if tenants else None)
        self.runs: dict[str | None, list[int]] = {}

        @self.app.every(f"*/{minutes} * * * *" if minutes else f"*/{INTERVAL} * * * * *", missed=missed)
        def job(run: ScheduledRun, delivery: Delivery) -> None:
            number = round((run.due_at.timestamp() - began) / interval)
            self.runs.setdefault(delivery.message.headers.get("tenant"), []).append(number)


@pytest.mark.full
@pytest.mark.parametrize(
    ("missed", "expected"),
    [
        ("latest", [3]),
        ("skip", [3]),
        ("all", [1, 2, 3]),
    ],
)
async def test_runs_that_waited_for_the_relay_follow_the_catch_up_policy(tmp_path, missed, expected):
    job = Job(tmp_path, missed)

    async with job.app, running(job.app.run_worker):
        await anyio.sleep(3 * INTERVAL)
        async with running(job.app.run_relay):
            await eventually(lambda: 3 in job.runs.get(None, ()))

    assert job.runs == {None: expected}


@pytest.mark.full
@pytest.mark.parametrize("tenants", [(), ("acme", "bolt")])
async def test_a_new_worker_runs_only_the_latest_run_on_the_broker(tmp_path, tenants):
    job = Job(tmp_path, tenants=tenants)

    async with job.app:
        async with running(job.app.run_worker):
            await anyio.sleep(3 * INTERVAL)
        async with running(job.app.run_relay):
            await anyio.sleep(2)
        async with running(job.app.run_worker):
            await anyio.sleep(3)

    assert job.runs == {tenant: [3] for tenant in tenants or [None]}


@pytest.mark.full
@pytest.mark.parametrize(("missed", "first"), [("latest", 1), ("skip", 2)])
async def test_only_skip_omits_a_single_run_that_the_relay_sends_late(tmp_path, missed, first, caplog):
    job = Job(tmp_path, missed, minutes=2)

    async with job.app, running(job.app.run_worker):
        await anyio.sleep(220)
        async with running(job.app.run_relay):
            await eventually(lambda: job.runs)

    assert job.runs == {None: [first]}
    assert ("more than a minute late" in caplog.text) == (missed == "skip")


@pytest.mark.full
@pytest.mark.parametrize("tenants", [None, lambda: [Tenant("acme", database="sqlite:///acme.db")]])
async def test_a_failed_run_is_retried_and_only_the_latest_behind_it_follows(tenants):
    app = Reliamq(Settings(broker="memory://"), tenants=tenants)
    retry = Backoff(first=timedelta(seconds=8))
    due_times = []

    @app.every("* * * * * *", retry=retry)
    async def job(run: ScheduledRun) -> None:
        due_times.append(run.due_at)
        if len(due_times) == 1:
            raise LookupError

    async with run(app) as stage:
        await stage.advance(seconds=15)

    assert due_times[1] == due_times[0]
    assert due_times[2] - due_times[1] > timedelta(seconds=2)


@pytest.mark.full
async def test_a_run_of_another_service_with_the_same_name_is_reported(caplog):
    app = Reliamq(Settings(broker="memory://"))
    app.every("0 3 * * *", name="cleanup")(lambda: None)

    async with run(app) as stage:
        at_noon = ScheduledRun(schedule="cleanup", due_at=datetime(2031, 5, 1, 12, tzinfo=UTC))
        await stage.publish(app.topics["schedule.cleanup"], at_noon)
        await stage.settled()

    assert "another service on this broker has a schedule with this name" in caplog.text


def test_a_schedule_keeps_running_while_the_lag_exceeds_its_interval():
    backlog = Backlog()
    admitted = []

    for due_at in range(1, 30):
        backlog.observe(Observation(now=due_at + 2, latest_run=due_at + 2))
        if backlog.admit(due_at):
            admitted.append(due_at)

    assert {later - earlier for earlier, later in pairwise(admitted)} == {3}
