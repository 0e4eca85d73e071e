"""The page about jobs, connections and stored state matches the code."""

import re
from collections import defaultdict

import pytest

from reliamq import Reliamq, Settings
from reliamq.app.metadata import metadata_for
from reliamq.runtime.tasks import background_tasks
from reliamq.settings import TableSettings
from reliamq.telemetry.registry import metrics_registry
from tests import ROOT
from tests.core.sagas.notebook import Notebook
from tests.support.jobs import run_job, runner_of
from tests.support.local_app import Order
from tests.support.outbox import running

SOURCE = ROOT / "src/reliamq"
PAGE = (ROOT / "docs/internals/control-plane.md").read_text(encoding="utf-8")
NOT_IN_WORKERS = ("cli/", "ui/", "runtime/", "idempotency/cleaning.py")


def rows_of(first_column):
    table = PAGE.partition(f"\n| {first_column} |")[2].partition("\n\n")[0]
    return [[cell.strip(" `") for cell in line.split("|")[1:-1]] for line in table.splitlines()[2:]]


def modules():
    return {path.relative_to(SOURCE).as_posix(): path.read_text(encoding="utf-8") for path in SOURCE.rglob("*.py")}


@pytest.mark.anyio
async def test_each_role_runs_the_listed_jobs_at_the_listed_intervals(tmp_path, monkeypatch):
    monkeypatch.setattr(metrics_registry, "enabled", False)
    urls = {"broker": f"embedded:///{tmp_path}/broker.db", "database": f"sqlite:///{tmp_path}/shop.db"}
    app = Notebook(app=Reliamq(Settings(profile="production", **urls))).app
    roles = defaultdict(list)

    @app.handler(app.topic("orders", Order), group="billing", effects="lease")
    async def bill(order: Order) -> None: ...

    async def record(role, last_job):
        await run_job(app, last_job)
        for job in runner_of(app).jobs:
            await run_job(app, job.name)
            if roles[job.name, job.every] != ["application"]:
                roles[job.name, job.every].append(role)
        assert runner_of(app).problems() == []

    async with app:
        await record("application", "deployment-state")
        async with running(app.run_worker):
            await record("worker", "inbox-cleaning")
        async with running(app.run_relay):
            await record("relay", "sent-row-expiry")

        metrics_registry.enabled = True
        async with background_tasks(app.watch()):
            await record("monitor", "outbox-gauges")

    assert roles == {(name, float(every)): where.split(", ") for name, every, where, *_ in rows_of("Job")}


def test_every_job_and_polling_loop_in_the_source_is_listed():
    texts = modules()
    names = re.findall(r'\b(?:Job|DatabaseGauges)\(\s*"([^"]+)"', "".join(texts.values()))
    assert set(names) == {row[0] for row in rows_of("Job")}

    polling = {name for name, text in texts.items() if "runtime.polling import poll" in text}
    owners = {owner for row in rows_of("Loop") for owner in row[-1].split("`, `")}
    assert {name for name in polling if not name.startswith(NOT_IN_WORKERS)} <= owners


def test_every_table_is_listed():
    assert sorted(row[0] for row in rows_of("Table")) == sorted(metadata_for(TableSettings()).tables)


def test_every_owner_exists():
    paths = re.findall(r"`(\w+/(?:\w+/)*(?:\w+\.py)?)`", PAGE)
    assert paths
    assert [path for path in paths if not (SOURCE / path).exists()] == []
