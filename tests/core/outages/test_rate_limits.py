"""The workers of a group together call a handler no more often than its rate allows."""

from __future__ import annotations

import os
import runpy
import sys
from bisect import bisect_left
from datetime import timedelta
from pathlib import Path
from typing import Any

import anyio
import httpx
import pytest
from sqlalchemy import Engine, event
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import Batch, Delivery, RateLimit, Reliamq
from reliamq.settings import Settings, TableSettings
from reliamq.testing import run
from tests import ROOT
from tests.core.outages import limited
from tests.core.outages.conftest import Carrier, Parcel, each_once_in_order, parcels, send, shipping
from tests.support.broker_app import running_worker
from tests.support.databases import DRIVERS, KINDS, database_url
from tests.support.docs import titled
from tests.support.memory_log import MemoryBroker
from tests.support.tenants import sql
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio
ONE_A_MINUTE = RateLimit(1, per=timedelta(minutes=1))


def limited_to(rate: RateLimit, settings: Settings | None = None, **options: Any) -> tuple[Reliamq, list[int]]:
    """Return an application, and the numbers that its handler gets at their first attempts."""
    app = Reliamq(settings)
    done = list[int]()

    @app.handler(parcels(), group="shipping", effects="transaction", rate=rate, **options)
    async def ship(parcel: Parcel, delivery: Delivery, session: AsyncSession) -> None:
        assert delivery.attempt == 1
        done.append(parcel.number)

    return app, done


@pytest.mark.full
@pytest.mark.usefixtures("virtual_time")
async def test_a_test_advances_through_a_rate_of_one_a_minute() -> None:
    app, done = limited_to(ONE_A_MINUTE, timeout=timedelta(seconds=10))
    async with run(app, deliver_twice=True) as stage:
        await send(stage, range(12), accounts=3)
        await stage.advance(seconds=30)
        for minute in range(12):
            assert len(done) == minute + 1
            await stage.advance(minutes=1)
        assert each_once_in_order(done, 12, accounts=3)
        assert stage.retried == []


@pytest.mark.full
@pytest.mark.usefixtures("virtual_time")
async def test_a_high_rate_stops_when_the_clock_does() -> None:
    app, done = limited_to(RateLimit(100))
    async with run(app) as stage:
        await send(stage, range(90), accounts=1)
        await stage.settled()
        assert 50 <= len(done) <= 61  # the calls of half a second, and the rest of one reserved span
        await stage.advance()
        assert done == list(range(90))


@pytest.mark.full
@pytest.mark.usefixtures("virtual_time")
async def test_a_batch_is_one_call_and_postponed_messages_come_back_as_batches() -> None:
    app = Reliamq()
    sizes = list[int]()

    @app.handler(parcels(), group="shipping", effects="repeatable", rate=ONE_A_MINUTE, batch=Batch(size=10))
    def ship(batch: list[Parcel]) -> None:
        sizes.append(len(batch))

    async with run(app) as stage:
        await send(stage, range(40), accounts=40)
        await stage.advance(seconds=150)
        assert len(sizes) == 3
        await stage.advance()
        assert sum(sizes) == 40
        assert len(sizes) <= 8


@pytest.mark.full
@pytest.mark.usefixtures("virtual_time")
async def test_after_an_outage_the_backlog_keeps_the_rate(carrier: Carrier) -> None:
    shop = shipping(carrier, rate=ONE_A_MINUTE)
    async with run(shop.app) as stage:
        await send(stage, range(10), accounts=5)
        await stage.advance(minutes=10)
        carrier.is_up = True
        await stage.advance(minutes=6)
        assert 1 <= len(carrier.accepted) <= 7
        await stage.advance()
        assert each_once_in_order(carrier.accepted, 10, accounts=5)
        assert shop.attempts == {1}


@pytest.mark.full
@pytest.mark.parametrize("driver", DRIVERS)
async def test_a_new_worker_continues_the_rate_limit_of_its_predecessor(
    request: pytest.FixtureRequest, driver: str, tmp_path: Path
) -> None:
    database = database_url(request, driver, tmp_path)
    settings = Settings(
        broker=f"embedded:///{tmp_path}/broker.db", database=database, tables=TableSettings(prefix="shop_")
    )
    app, done = limited_to(RateLimit(1, per=timedelta(hours=1)), settings)

    async def is_handled_or_postponed() -> bool:
        (group,) = (await app.status()).groups
        return group.unfinished == group.retrying

    async def run_worker_for(number: int) -> None:
        async with running_worker(app):
            await app.topics["parcels"].publish(Parcel(account=str(number), number=number))
            await eventually(is_handled_or_postponed)

    async with app:
        await run_worker_for(0)
        await run_worker_for(1)
    assert done == [0]

    is_rate_limit = "name NOT LIKE 'reliamq-checkpoint/%' AND name <> 'reliamq-location'"
    assert await sql(database, f"SELECT count(*) FROM shop_lock WHERE {is_rate_limit}") == [1]


@pytest.mark.usefixtures("virtual_time")
async def test_no_call_is_made_and_no_attempt_counts_while_the_rate_cannot_be_checked(
    caplog: pytest.LogCaptureFixture,
) -> None:
    app, done = limited_to(ONE_A_MINUTE)
    async with run(app) as stage:
        await send(stage, [0])
        await stage.advance(minutes=1)
        await sql(str(app.settings.database), "ALTER TABLE reliamq_lock RENAME TO renamed")
        await send(stage, [1, 2])
        await stage.advance(seconds=10)
        assert (done, "its rate limit cannot be checked" in caplog.text) == ([0], True)
        await sql(str(app.settings.database), "ALTER TABLE renamed RENAME TO reliamq_lock")
        await stage.advance()
        assert (sorted(done), stage.retried) == ([0, 1, 2], [])


@pytest.mark.full
@pytest.mark.usefixtures("virtual_time")
async def test_a_high_rate_takes_far_fewer_statements_than_calls() -> None:
    (app, done) = limited_to(RateLimit(10_000))
    statements = list[str]()

    def record(_connection: object, _cursor: object, statement: str, *_: object) -> None:
        statements.append(statement)

    async with run(app) as stage:
        await send(stage, range(200))
        event.listen(Engine, "before_cursor_execute", record)
        try:
            await stage.settled()
        finally:
            event.remove(Engine, "before_cursor_execute", record)
    assert len(done) == 200
    assert sum("reliamq_lock" in statement for statement in statements) < 30


@pytest.mark.soak
@pytest.mark.parametrize("driver", KINDS)
async def test_several_processes_stay_within_the_rate_and_reach_most_of_it(
    request: pytest.FixtureRequest, driver: str, tmp_path: Path
) -> None:
    rate = limited.RATE
    calls = tmp_path / "calls"
    urls = {"broker": f"embedded:///{tmp_path}/broker.db", "database": database_url(request, driver, tmp_path)}
    app = Reliamq(Settings(**urls))  # type: ignore[arg-type]
    jobs = app.topic("jobs", limited.Job, key=limited.key)
    app.handler(jobs, group="limited", effects="repeatable")(limited.call)
    async with app, anyio.create_task_group() as tasks:
        for number in range(20 * rate):
            tasks.start_soon(jobs.publish, limited.Job(number=number))
    variables = {f"RELIAMQ_{name.upper()}": url for name, url in urls.items()}
    variables |= {"RELIAMQ_WORKER__PREFETCH": "100", "PYTHONPATH": str(ROOT)}
    command = [Path(sys.executable).with_name("reliamq"), "run", "tests.core.outages.limited:app", "--workers", "3"]
    calls.touch()
    async with await anyio.open_process(
        command, cwd=tmp_path, env=os.environ | variables, stdout=None, stderr=None
    ) as workers:
        try:
            await eventually(lambda: workers.returncode is not None or calls.read_text().count("\n") == 20 * rate)
        finally:
            workers.terminate()

    lines = [line.split() for line in calls.read_text().splitlines()]
    times = sorted(float(time) for time, _ in lines)
    most = max(bisect_left(times, time + 5) - index for index, time in enumerate(times)) / 5
    mean = (len(times) - 1) / (times[-1] - times[0])
    print(f"{driver}: {mean:.1f} calls a second of {rate}, and at most {most:.1f} over five seconds")  # noqa: T201
    assert len({process for _, process in lines}) == 3
    assert 0.7 * rate <= mean <= 1.02 * rate
    assert most <= 1.1 * rate


@pytest.mark.full
@pytest.mark.usefixtures("virtual_time")
async def test_the_example_of_the_manual_survives_an_outage(tmp_path: Path) -> None:
    (tmp_path / "shipping.py").write_text(titled("guides/circuit-breaker.md", "shipping.py"))
    program = runpy.run_path(str(tmp_path / "shipping.py"))
    answers = list[int]()

    def answer(request: httpx.Request) -> httpx.Response:
        answers.append(len(answers))
        if len(answers) < 10:
            raise httpx.ConnectError("refused")
        return httpx.Response(204)

    carrier = httpx.AsyncClient(transport=httpx.MockTransport(answer), base_url="http://carrier")
    async with carrier, run(program["app"]) as stage:
        stage.replace(httpx.AsyncClient, carrier)
        await stage.publish(program["parcels"], program["Parcel"](account="ada"))
        await stage.advance()
        assert (len(answers), stage.retried) == (10, [])


@pytest.mark.usefixtures("virtual_time")
async def test_two_workers_share_one_rate_limit(tmp_path: Path) -> None:
    broker = MemoryBroker()
    calls: list[tuple[float, Reliamq]] = []

    def create_app() -> Reliamq:
        app = Reliamq(Settings(database=f"sqlite:///{tmp_path}/app.db"), backend=broker.backend())

        @app.handler(parcels(), group="shipping", effects="repeatable", rate=RateLimit(5))
        async def ship(parcel: Parcel) -> None:
            calls.append((anyio.current_time(), app))

        return app

    async with create_app() as first, create_app() as second, running_worker(first), running_worker(second):
        await anyio.sleep(3)  # for the rebalance
        for number in range(21):
            await first.topics["parcels"].publish(Parcel(account=str(number), number=number))
        await eventually(lambda: len(calls) == 21)

    assert {app for _, app in calls} == {first, second}
    assert 3.8 <= calls[-1][0] - calls[0][0] <= 6
