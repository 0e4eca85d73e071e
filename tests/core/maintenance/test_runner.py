"""A job that hangs or fails is reported by name, and delays no other job and no message."""

import asyncio
import logging
import random
import time
from contextlib import suppress
from functools import partial
from unittest.mock import AsyncMock

import pytest
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import Reliamq, Settings, Tenant, outbox
from reliamq.cli.probe import probe, write_health_file
from reliamq.database import READING, open_engine
from reliamq.database.pools import shared_engines
from reliamq.maintenance import Job
from reliamq.spi import NotPermitted
from reliamq.telemetry.pages import health_pages
from tests.support.jobs import run_job, runner_of
from tests.support.local_app import Order, app as app, broker as broker, working
from tests.support.outbox import running
from tests.support.tenants import sql
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio

manual_job = partial(Job, every=3600, initial_delay=3600)


def logged(caplog, level=logging.WARNING):
    return [
        text for name, its_level, text in caplog.record_tuples if (name, its_level) == ("reliamq.maintenance", level)
    ]


def add_handler(app):
    orders = app.topic("orders", Order)
    handled = []

    @app.handler(orders, group="billing", effects="transaction")
    async def bill(order: Order, session: AsyncSession) -> None:
        handled.append(order.number)

    return orders, handled


async def test_a_failing_job_is_named_in_one_warning_and_in_the_health_report(app, caplog, tmp_path, capsys):
    caplog.set_level(logging.INFO)
    orders, handled = add_handler(app)
    errors = [OSError("cannot reach postgresql://shop:secret@db/shop")] * 3

    async def export(run):
        if errors:
            raise errors.pop()

    async with working(app), runner_of(app).running([manual_job("export", export)]):
        while errors:
            await run_job(app, "export")
        await orders.publish(Order(number=1))
        await eventually(lambda: handled and app.health().ready)

        health = app.health()
        await run_job(app, "export")
        assert app.health().warnings == ()

    assert logged(caplog) == ["job 'export' has failed: OSError: cannot reach postgresql://shop:***@db/shop"]
    assert logged(caplog, logging.INFO) == ["job 'export' works again"]

    report = "ok\nwarning: job 'export' has failed\n"
    assert health_pages(lambda: health)["/readyz"]()[:2] == (200, report.encode())
    write_health_file(str(tmp_path / "health"), health.not_live, health.not_ready, health.warnings)
    assert (probe(str(tmp_path / "health"), ready=True), capsys.readouterr().out) == (0, report)


async def test_a_job_that_ignores_its_cancellation_is_reported_while_others_run(app, caplog):
    released = asyncio.Event()
    runs = []

    async def hang(run):
        while not released.is_set():
            with suppress(asyncio.CancelledError):
                await released.wait()

    async def count(run):
        runs.append(app.health().warnings)

    async with runner_of(app).running([Job("stuck", hang, every=0.01, timeout=0.05), Job("other", count, every=0.01)]):
        try:
            await eventually(lambda: runs.count(("job 'stuck' has made no progress for 0.05 s",)) >= 3)
        finally:
            released.set()
        await eventually(lambda: not app.health().warnings)

    assert logged(caplog)[0] == "job 'stuck' has made no progress for 0.05 s: cancelling it"


@pytest.mark.usefixtures("virtual_time")
async def test_progress_extends_the_timeout(app):
    async def work(run):
        for _ in range(20):
            await asyncio.sleep(40)
            run.record_progress()

    async with runner_of(app).running([manual_job("backlog", work, timeout=60)]):
        await run_job(app, "backlog")
        assert app.health().warnings == ()


@pytest.mark.parametrize("seed", range(3))
async def test_runs_never_overlap_and_health_follows_the_last_one(app, seed):
    generator = random.Random(seed)
    trigger = asyncio.Event()
    history = []
    active = []

    async def work(run):
        outcome = generator.choice(["succeed", "raise", "record", "cancel"])
        history.append((outcome, bool(active), bool(app.health().warnings)))
        active.append(run)
        await asyncio.sleep(generator.random() / 1000)
        active.remove(run)

        if outcome == "record":
            run.record_error(OSError(), "acme")
        elif outcome != "succeed":
            raise OSError if outcome == "raise" else asyncio.CancelledError

    async with runner_of(app).running([manual_job("work", work, trigger=trigger)]):
        for _ in range(15):
            expected = len(history) + 2
            trigger.set()
            await run_job(app, "work")
            await eventually(lambda expected=expected: len(history) == expected)

    outcomes, overlaps, was_reported = zip(*history, strict=True)
    assert not any(overlaps)
    assert list(was_reported[1:]) == [outcome != "succeed" for outcome in outcomes[:-1]]


async def test_final_work_runs_only_after_a_clean_exit(app):
    calls = []

    async def work(run):
        calls.append(run)

    job = manual_job("work", work, at_shutdown=work)
    with pytest.raises(KeyError):
        async with runner_of(app).running([job]):
            raise KeyError
    assert not calls

    async with runner_of(app).running([job]):
        pass
    assert len(calls) == 1
    with pytest.raises(LookupError, match="there is no job 'work'"):
        await runner_of(app).run_now("work")


async def test_a_broken_tenant_is_named_in_the_log_but_not_in_the_health_report(broker, tmp_path, caplog):
    tenants = [Tenant("acme", database=f"sqlite:///{tmp_path}/no/folder.db")]
    app = Reliamq(Settings(broker=broker), tenants=lambda: tenants)
    add_handler(app)

    async with working(app):
        await run_job(app, "inbox-cleaning")
        assert "job 'inbox-cleaning' has failed" in app.health().warnings

    assert "job 'inbox-cleaning' has failed: tenant 'acme': " in caplog.text


async def test_a_blocked_cleanup_delays_no_message_and_no_other_job(broker, postgresql_url, monkeypatch):
    monkeypatch.setattr("reliamq.database.elastic_pool.GROWTH_DELAY_SECONDS", 0.05)
    app = Reliamq(Settings(broker=broker, database=postgresql_url, database_pool_size=1))
    orders, handled = add_handler(app)
    waiting = "SELECT pid FROM pg_stat_activity WHERE wait_event = 'advisory' AND datname = current_database()"

    async with app, open_engine(postgresql_url) as engine, engine.connect() as blocker:
        await blocker.execute(text("SELECT pg_advisory_xact_lock(1)"))
        await sql(
            postgresql_url,
            "CREATE FUNCTION block() RETURNS trigger LANGUAGE plpgsql AS "
            "'BEGIN PERFORM pg_advisory_xact_lock(1); RETURN NULL; END'",
            "CREATE TRIGGER block BEFORE DELETE ON reliamq_processed EXECUTE FUNCTION block()",
        )

        async with running(app.run_worker):
            await eventually(lambda: sql(postgresql_url, waiting))
            await orders.publish(Order(number=1))
            await eventually(lambda: handled)
            for name in ("history-cleaning", "shared-groups"):
                await run_job(app, name)

            assert app.health().warnings == ()
            assert await sql(postgresql_url, waiting)


async def test_a_job_that_holds_sqlites_write_lock_blocks_no_reading_job(app, monkeypatch):
    monkeypatch.setattr("reliamq.database.elastic_pool.GROWTH_DELAY_SECONDS", 0.05)
    has_lock = asyncio.Event()
    results = []

    async def write(run):
        async with (await run.databases.engine(None)).begin():
            has_lock.set()
            await asyncio.Event().wait()

    async def read(run):
        engine = await run.databases.engine(None)
        async with engine.execution_options(**{READING: True}).connect() as connection:
            results.append(await connection.scalar(text("SELECT 1")))

    async with runner_of(app).running([Job("write", write, every=60), manual_job("read", read, trigger=has_lock)]):
        assert await eventually(lambda: results) == [1]


def holding_a_connection(tenant, has_connection):
    async def hang(run):
        async with (await run.databases.engine(tenant)).connect():
            has_connection.set()
            await asyncio.Event().wait()

    return Job("stuck", hang, every=3600, timeout=3600)


async def has_connections(url, count):
    others = "datname = current_database() AND backend_type = 'client backend' AND pid <> pg_backend_pid()"
    return await sql(url, f"SELECT count(*) FROM pg_stat_activity WHERE {others}") == [count]


async def test_a_tenants_relay_does_not_wait_for_the_connection_of_a_job(broker, postgresql_url, monkeypatch):
    monkeypatch.setattr("reliamq.database.elastic_pool.GROWTH_DELAY_SECONDS", 3600)
    app = Reliamq(Settings(broker=broker), tenants=lambda: [Tenant("acme", database=postgresql_url)])
    orders, handled = add_handler(app)
    has_connection = asyncio.Event()
    job = holding_a_connection("acme", has_connection)

    async with app, shared_engines.use(postgresql_url) as shared, runner_of(app).running([job]):
        await has_connection.wait()
        await shared.pool.close_idle(0)
        await eventually(partial(has_connections, postgresql_url, 1))

        async with running(app.run_relay, app.run_worker):
            async with asyncio.timeout(TIMEOUT_SECONDS), app.transaction(tenant="acme") as session:
                outbox.add(session, orders, Order(number=1))

            assert await eventually(lambda: handled) == [1]


@pytest.mark.full
async def test_loops_share_the_connection_of_jobs_but_a_checkpoint_does_not_wait(postgresql_url, tmp_path, monkeypatch):
    monkeypatch.setattr("reliamq.database.pools.IDLE_SECONDS", 0.5)
    monkeypatch.setattr("reliamq.durability.checkpoints.monitor.IDLE_READ_SECONDS", 3600)
    app = Reliamq(Settings(broker=f"embedded:///{tmp_path}/broker.db", database=postgresql_url))
    orders = app.topic("orders", Order)
    has_connection = asyncio.Event()
    latest = "SELECT max(token) FROM reliamq_lock WHERE name ~ '^reliamq-checkpoint/[0-9a-f]+$'"

    @app.handler(orders, group="billing", effects="repeatable")
    async def bill(order: Order) -> None: ...

    async def read_checkpoint(above=0):
        (token,) = await sql(postgresql_url, latest)
        return token if token and token > above else None

    async with app, running(app.run_worker):
        first = await eventually(read_checkpoint)
        await eventually(partial(has_connections, postgresql_url, 1))

        monkeypatch.setattr("reliamq.database.elastic_pool.GROWTH_DELAY_SECONDS", 3600)
        async with runner_of(app).running([holding_a_connection(None, has_connection)]):
            await has_connection.wait()
            await orders.publish(Order(number=1))
            await eventually(partial(read_checkpoint, first))

        await eventually(partial(has_connections, postgresql_url, 1))


@pytest.mark.usefixtures("virtual_time")
async def test_a_job_does_not_wait_for_a_connection_that_has_long_been_in_use(app):
    has_connection = asyncio.Event()
    waits = []

    async def connect(run):
        started = time.monotonic()
        async with (await run.databases.engine(None)).connect():
            waits.append(time.monotonic() - started)

    async with runner_of(app).running([holding_a_connection(None, has_connection), manual_job("other", connect)]):
        await has_connection.wait()
        await asyncio.sleep(10)
        await run_job(app, "other")

    assert waits == [pytest.approx(0, abs=0.5)]


@pytest.mark.usefixtures("virtual_time")
@pytest.mark.parametrize(("tenant", "kept_seconds"), [(None, 150), ("acme", 10)])
async def test_the_connection_of_jobs_stays_open_between_runs_until_it_has_long_been_idle(
    broker, tmp_path, tenant, kept_seconds
):
    url = f"sqlite:///{tmp_path}/shop.db"
    if tenant is None:
        app = Reliamq(Settings(broker=broker, database=url))
    else:
        app = Reliamq(Settings(broker=broker), tenants=lambda: [Tenant(tenant, database=url)])
    connections = []

    async def connect(run):
        async with (await run.databases.engine(tenant)).connect() as connection:
            connections.append((await connection.get_raw_connection()).driver_connection)

    async with runner_of(app).sharing_connections(), runner_of(app).running([manual_job("connect", connect)]):
        for pause in (0, kept_seconds - 1, kept_seconds + 6):
            await asyncio.sleep(pause)
            await run_job(app, "connect")

    first, second, third = connections
    assert first is second
    assert second is not third


async def test_a_denied_broker_identity_is_warned_of_once(app, caplog, monkeypatch):
    denied = NotPermitted(app.backend.url, "read the identity", "grant it")
    monkeypatch.setattr(type(app.backend), "read_identity", AsyncMock(side_effect=denied))
    add_handler(app)

    async with app:
        await run_job(app, "deployment-state")

    assert caplog.text.count("cannot read the identity of") == 1
