"""Functions that run on a schedule."""

from __future__ import annotations

import subprocess
import sys
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from itertools import islice
from pathlib import Path
from typing import Any
from zoneinfo import ZoneInfo

import anyio
import pytest
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession
from sqlalchemy.orm import Session

from reliamq import ConfigurationError, Reliamq
from reliamq.asyncapi import document_of
from reliamq.outbox import SqlOutboxStore
from reliamq.runtime.clock import Clock
from reliamq.schedules import ScheduledRun, Times
from reliamq.schedules.runner import add_due_runs
from reliamq.settings import Settings
from reliamq.spi import HandlerSignatureError
from tests.support.local_app import QUICK
from tests.support.outbox import running
from tests.support.waiting import eventually

from .conftest import DAY, only_postgresql, only_sqlite

pytestmark = pytest.mark.anyio
EACH_SECOND = "* * * * * *"
PROCESS = """
import sys, time
database, skew, log = sys.argv[1:]
true_time = time.time
time.time = lambda: true_time() + float(skew)

import anyio
from reliamq import Reliamq
from reliamq.schedules import ScheduledRun
from reliamq.settings import Settings

# A separate broker and no deduplication, so that a duplicate run is visible
app = Reliamq(Settings(broker="memory://own", database=database))

@app.every("* * * * * *", missed="all", effects="repeatable")
async def tick(run: ScheduledRun) -> None:
    with open(log, "a") as file:
        print(run.due_at.timestamp(), true_time(), file=file)

async def main():
    stop = anyio.Event()
    async with app, anyio.create_task_group() as tasks:
        tasks.start_soon(app.run_worker, stop)
        tasks.start_soon(app.run_relay, stop)
        print("runs", flush=True)
        await anyio.to_thread.run_sync(sys.stdin.read)
        stop.set()

anyio.run(main)
"""


class FixedClock(Clock):
    def __init__(self, moment: str) -> None:
        self._seconds = datetime.fromisoformat(f"2031-05-{moment}Z").timestamp()

    def shared(self, database_time: float) -> float:
        return self._seconds


def scheduled(expression: str, **options: Any) -> Reliamq:
    app = Reliamq(Settings(broker="memory://"))
    app.every(expression, name="job", **options)(lambda: None)
    return app


async def poll(app: Reliamq, engine: AsyncEngine, moment: str) -> float | None:
    return await add_due_runs(app.schedules.values(), engine, app.settings, FixedClock(moment))


async def runs_added_by(engine: AsyncEngine, *polls: tuple[Reliamq, str]) -> Sequence[str]:
    """Poll the schedules at these moments in May, and return the times of all runs in the outbox."""
    for app, moment in polls:
        await poll(app, engine, moment)
    rows = await SqlOutboxStore(engine).claim("relay", limit=10_000, lease=DAY)
    return [f"{ScheduledRun.model_validate_json(row.message.body).due_at:%dT%H:%M}" for row in rows]


@only_sqlite
async def test_the_first_startup_has_no_missed_runs(engine: AsyncEngine) -> None:
    app = scheduled("0 3 * * *", zone="Europe/Berlin")

    assert await poll(app, engine, "01T01:00:30") == 86_370
    assert await runs_added_by(engine, (app, "02T00:59:59")) == []
    assert await runs_added_by(engine, (app, "02T01:00"), (app, "02T01:00"), (app, "01T12:00"), (app, "02T02:00")) == [
        "02T01:00"
    ]
    assert await poll(Reliamq(app.settings), engine, "01T12:00") is None


@pytest.mark.full
@only_sqlite
@pytest.mark.parametrize(
    ("options", "restarted_at", "runs"),
    [
        ({}, "04T12:00", ["04T03:00"]),
        ({"missed": "all"}, "04T12:00", ["02T03:00", "03T03:00", "04T03:00"]),
        ({"missed": "skip"}, "04T12:00", []),
        ({"missed": "skip"}, "04T03:00:59", ["04T03:00"]),
    ],
)
async def test_missed_runs_follow_the_catch_up_policy(
    engine: AsyncEngine, options: dict[str, str], restarted_at: str, runs: list[str]
) -> None:
    app = scheduled("0 3 * * *", **options)

    assert await runs_added_by(engine, (app, "01T12:00"), (app, restarted_at), (app, "05T03:00")) == [*runs, "05T03:00"]


async def test_concurrent_workers_add_each_run_once(engine: AsyncEngine) -> None:
    """O10"""
    app = scheduled("* * * * *", missed="all")
    for moment in ("01T00:00", "01T00:01", "01T10:00"):
        async with anyio.create_task_group() as workers:
            for _ in range(4):
                workers.start_soon(poll, app, engine, moment)

    assert await runs_added_by(engine) == [f"01T{minute // 60:02}:{minute % 60:02}" for minute in range(1, 601)]


@only_sqlite
async def test_a_new_expression_has_missed_nothing_and_runs_beside_the_old_one(engine: AsyncEngine, caplog) -> None:
    old = scheduled("0 3,20 * * *", missed="all")
    new = scheduled("0 5,15,20 * * *", missed="all")
    both = [(app, moment) for moment in ("01T10:00", "01T15:00:01", "01T20:00:01", "02T03:00:01") for app in (old, new)]

    assert await runs_added_by(engine, (old, "01T00:00"), (old, "01T03:00"), *both) == [
        *("01T03:00", "01T15:00", "01T20:00", "02T03:00")
    ]
    assert caplog.text.count("so no run that was missed after 2031-05-01 03:00") == 1


@pytest.mark.parametrize(
    ("expression", "after", "times"),
    [
        ("30 2 * * *", "03-29T12:00+01:00", ["03-30T03:00+02:00", "03-31T02:30+02:00"]),
        ("0,30 2,3 * * *", "03-29T12:00+01:00", ["03-30T03:00+02:00", "03-30T03:30+02:00"]),
        ("30 2 * * *", "10-25T12:00+02:00", ["10-26T02:30+02:00", "10-27T02:30+01:00"]),
        ("30 2 * * *", "10-26T02:10+01:00", ["10-27T02:30+01:00"]),
        ("30 * * * *", "03-30T01:00+01:00", ["03-30T01:30+01:00", "03-30T03:30+02:00"]),
        ("30 * * * *", "10-26T02:00+02:00", ["10-26T02:30+02:00", "10-26T02:30+01:00"]),
    ],
)
def test_daylight_saving_time_neither_skips_nor_repeats_a_daily_run(
    expression: str, after: str, times: list[str]
) -> None:
    start, *expected = [int(datetime.fromisoformat(f"2031-{moment}").timestamp()) for moment in (after, *times)]

    assert list(islice(Times(expression, "Europe/Berlin").after(start), len(times))) == expected
    assert all(map(Times(expression, "Europe/Berlin").includes, expected))


@pytest.mark.full
@pytest.mark.usefixtures("virtual_time")
async def test_a_scheduled_function_has_dependencies_and_retries_like_a_handler(tmp_path: Path) -> None:
    app = Reliamq(Settings(broker=f"embedded:///{tmp_path}/broker.db", database=f"sqlite:///{tmp_path}/app.db"))
    seen = dict[str, list[Any]]()
    app.provide(Path, tmp_path)

    @app.every(EACH_SECOND)
    async def nothing() -> None:
        seen["nothing"] = []

    @app.every(EACH_SECOND)
    def in_a_thread(session: Session, folder: Path) -> None:
        seen["thread"] = [session.scalar(text("SELECT 1")), folder]

    @app.every(EACH_SECOND, retry=QUICK)
    async def failing(run: ScheduledRun, session: AsyncSession) -> None:
        seen.setdefault("failing", []).append(run)
        raise LookupError

    async with app, running(app.run_worker, app.run_relay):
        await eventually(lambda: len(seen) == 3 and len(seen["failing"]) > 3)
    async with app.dead_letters() as queue:
        assert {record.message.topic for record in await queue.list()} == {"schedule.failing"}

    assert [handler.effects for handler in app.handlers] == ["lease", "transaction", "transaction"]
    assert (seen["thread"], seen["failing"][:3]) == ([1, tmp_path], [seen["failing"][0]] * 3)
    assert seen["failing"][0].due_at.tzinfo.utcoffset(None) == timedelta(0)
    assert document_of(app, title="jobs")["channels"] == {}


def runs_in(log: Path) -> list[list[float]]:
    """Return the due time of each run, and its start on the real clock."""
    return [[float(value) for value in line.split()] for line in log.read_text().splitlines()]


@only_postgresql
@pytest.mark.soak
async def test_two_processes_whose_clocks_are_a_minute_apart_run_each_time_once(database: str, tmp_path: Path) -> None:
    """O8 O10"""
    (log := tmp_path / "runs").touch()
    with ExitStack() as stack:
        commands = [[sys.executable, "-c", PROCESS, database, skew, str(log)] for skew in ("-30", "30")]
        both = [stack.enter_context(subprocess.Popen(command, stdin=-1, stdout=-1)) for command in commands]  # noqa: ASYNC220
        for process in both:
            assert process.stdout is not None
            assert await anyio.to_thread.run_sync(process.stdout.readline) == b"runs\n"
        await eventually(lambda: bool(runs_in(log)))  # a schedule has no runs before its first start
        started_at = int(time.time())
        wanted = set(range(started_at + 1, started_at + 5))
        await eventually(lambda: wanted <= {due for due, _ in runs_in(log)})

    assert max(Counter(due for due, _ in runs_in(log)).values()) == 1
    assert all(due <= began for due, began in runs_in(log))
    assert [process.returncode for process in both] == [0, 0]


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        ({"expression": "at three"}, "expression must be a cron expression.*Wrong number of fields"),
        ({"expression": "0 25 * * *"}, "Bad hour"),
        ({"expression": "0 0 30 2 *"}, "Bad day-of-month"),
        ({"expression": "@reboot"}, "or one of @hourly, @daily"),
        ({"expression": DAY}, "expression must be a cron expression"),
        ({"zone": "Europe/Bonn"}, "zone must be the name of a time zone"),
        ({"zone": "Europe"}, "zone must be the name of a time zone"),
        ({"zone": None}, "zone must be the name of a time zone"),
        ({"missed": "some"}, "missed must be one of"),
        ({"name": "a b"}, "name must be"),
        ({"name": "job"}, "give the schedule another name"),
        ({"effects": "none"}, "effects must be one of"),
    ],
)
def test_an_invalid_option_is_named(arguments: dict[str, Any], error: str) -> None:
    app = scheduled("0 3 * * *")
    with pytest.raises(ConfigurationError, match=error):
        app.every(**{"expression": "0 3 * * *", **arguments})(lambda: None)
    assert list(app.topics) == ["schedule.job"]


def test_a_parameter_without_a_provider_is_named() -> None:
    def job(days: int) -> None: ...

    with pytest.raises(HandlerSignatureError, match="job: parameter 'days' has type int"):
        Reliamq().every("0 3 * * *")(job)


async def test_a_schedule_needs_a_database() -> None:
    async with scheduled("0 3 * * *", effects="repeatable") as app:
        with pytest.raises(ConfigurationError, match="a schedule needs a database"):
            await app.run_worker(anyio.Event())


@pytest.mark.full
def test_declaring_a_schedule_loads_no_sqlalchemy() -> None:
    program = (
        "import sys, reliamq; app = reliamq.Reliamq(); assert 'cronsim' not in sys.modules;"
        "app.every('0 3 * * *')(lambda: None); assert 'sqlalchemy' not in sys.modules"
    )
    subprocess.run([sys.executable, "-c", program], check=True)


@pytest.mark.parametrize(
    ("written", "canonical"),
    [
        ("@daily", "0 0 * * *"),
        ("@Hourly", "0 * * * *"),
        ("0 9 * * SAT-SUN", "0 9 * * 6,0"),
        ("0 9 * * mon,5-0", "0 9 * * 1,5,6,0"),
        ("0 9 * * 1, 3", "0 9 * * 1,3"),
    ],
)
def test_common_spellings_of_an_expression_are_accepted(written, canonical):
    start = int(time.time())

    assert list(islice(Times(written, "UTC").after(start), 10)) == list(
        islice(Times(canonical, "UTC").after(start), 10)
    )


@pytest.mark.parametrize(("zone", "name"), [(ZoneInfo("Europe/Berlin"), "Europe/Berlin"), (UTC, "UTC")])
def test_a_zone_object_means_the_same_schedule_as_its_name(zone, name):
    assert scheduled("0 3 * * *", zone=zone).schedules["schedule.job"].times.rule == Times("0 3 * * *", name).rule


@pytest.mark.full
@pytest.mark.usefixtures("virtual_time")
@pytest.mark.parametrize(
    ("missed", "skips"), [("latest", True), pytest.param("skip", True, marks=pytest.mark.soak), ("all", False)]
)
async def test_runs_behind_a_slow_run_follow_the_catch_up_policy(tmp_path, missed, skips):
    app = Reliamq(Settings(broker=f"embedded:///{tmp_path}/broker.db", database=f"sqlite:///{tmp_path}/app.db"))
    due_times = []

    async def has_backlog() -> bool:
        return (await app.status()).groups[0].unfinished >= 5

    @app.every(EACH_SECOND, missed=missed, effects="repeatable")
    async def report(run: ScheduledRun) -> None:
        due_times.append(int(run.due_at.timestamp()))
        if len(due_times) == 1:
            await eventually(has_backlog)

    async with app, running(app.run_worker, app.run_relay):
        await eventually(lambda: len(due_times) >= 2)

    gap = due_times[1] - due_times[0]
    assert gap >= 3 if skips else gap == 1


@only_sqlite
async def test_the_latest_run_is_not_skipped_when_the_expression_changes_during_a_slow_run(engine: AsyncEngine) -> None:
    old = scheduled("0 * * * *")
    new = scheduled("0 3 * * *")
    backlog = old.schedules["schedule.job"].backlogs[None]
    await runs_added_by(engine, (old, "01T09:30"), (old, "01T10:00"))

    runs = await runs_added_by(engine, (old, "01T11:00"), (new, "01T11:30"), (old, "01T11:30"))

    assert runs[-1] == "01T11:00"
    assert backlog.admit(int(FixedClock("01T11:00").shared(0)))
