"""Sagas in real workers: concurrency, tables, permissions, tenants and expiry."""

from __future__ import annotations

import uuid
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import Engine, event, make_url
from sqlalchemy.exc import OperationalError

from reliamq import Backoff, ConfigurationError, Reliamq, Settings, Tenant
from reliamq.database import open_sync_engine
from reliamq.durability.audit.database import TABLES
from reliamq.sagas import cleaning
from reliamq.settings import TableSettings, WorkerSettings
from reliamq.testing import run
from tests.core.sagas.notebook import Add, Begin, Notebook, rows
from tests.support.databases import MYSQL
from tests.support.jobs import run_job
from tests.support.outbox import running
from tests.support.tenants import sql
from tests.support.tiers import full, soak
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio
DAY_SECONDS = 86_400


def create_app(url: str | None, **settings: Any) -> Reliamq:
    return Reliamq(Settings(broker=f"memory://{uuid.uuid4().hex}", database=url, **settings))


async def has_count(app: Reliamq, table: str, count: int, tenant: str | None = None) -> bool:
    return await rows(app, f"SELECT count(*) FROM {table}", tenant) == [(count,)]


@pytest.fixture
def _small_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cleaning, "BATCH", 2)


async def start_concurrently(url: str) -> None:
    notebook = Notebook(url=url)
    ids = range(8)

    async with notebook.app:
        for id in ids:
            for number in range(4):
                await notebook.unordered.publish(Begin(id=id, note=str(number), remind_in=60))
            await notebook.inputs.publish(Add(id=id, remind_in=60))

        async with running(notebook.app.run_worker, notebook.app.run_worker):
            await eventually(partial(has_count, notebook.app, "reliamq_saga_step", 5 * len(ids)))

        for id in ids:
            notes = await notebook.notes(id) or []
            assert sorted(note.removeprefix("again ") for note in notes) == ["0", "1", "2", "3", "add"]
            assert [note.isdigit() for note in notes] == [True, False, False, False, False]
        assert await has_count(notebook.app, "reliamq_outbox", 5 * len(ids))
        assert await has_count(notebook.app, "reliamq_outbox_later", len(ids))


@pytest.mark.parametrize("url", ["psycopg", *full("sqlite"), MYSQL, *soak("psycopg-15", "asyncpg")], indirect=True)
async def test_concurrent_starts_create_one_instance_and_lose_no_update(url: str) -> None:
    """G2."""
    await start_concurrently(url)


@pytest.mark.soak
@pytest.mark.parametrize("url", ["psycopg"], indirect=True)
@pytest.mark.parametrize("level", ["repeatable read", "serializable"])
async def test_concurrent_starts_work_at_a_stricter_isolation_level(url: str, level: str) -> None:
    await sql(url, f"ALTER DATABASE \"{make_url(url).database}\" SET default_transaction_isolation = '{level}'")

    await start_concurrently(url)


@pytest.mark.parametrize("url", [MYSQL], indirect=True)
async def test_the_starts_of_neighboring_instances_do_not_deadlock(url: str) -> None:
    notebook = Notebook(url=url, retry=Backoff(attempts=1))
    errors: list[object] = []

    def record(context: Any) -> None:
        if "Deadlock" in str(context.original_exception):
            errors.append(context.statement)

    async with notebook.app:
        for id in range(60):
            await notebook.unordered.publish(Begin(id=f"order-{id:03}", remind_in=60))

        event.listen(Engine, "handle_error", record)
        try:
            async with running(notebook.app.run_worker):
                await eventually(partial(has_count, notebook.app, "reliamq_saga", 60))
        finally:
            event.remove(Engine, "handle_error", record)

    assert errors == []


@pytest.mark.parametrize("url", [MYSQL], indirect=True)
async def test_an_early_message_locks_no_gap_that_a_start_needs(url: str) -> None:
    """The gap locks of many early messages would overlap, and keep out the starts that those messages wait for."""
    notebook = Notebook()
    insert = "INSERT INTO reliamq_saga VALUES ('notebook', 'order-1', '', 1, '', 1, 0, 0, 0, NULL)"
    blocked: list[bool] = []

    def start_another(_connection: object, _cursor: object, statement: str, *_: object) -> None:
        if "FROM reliamq_saga " in statement and statement.endswith("FOR UPDATE"):
            with other_engine.connect() as other:
                other.exec_driver_sql("SET SESSION innodb_lock_wait_timeout = 1")
                try:
                    other.exec_driver_sql(insert)
                    blocked.append(False)
                except OperationalError:
                    blocked.append(True)

    async with run(notebook.app, database=url) as stage:
        with open_sync_engine(str(notebook.app.settings.database)) as other_engine:
            event.listen(Engine, "after_cursor_execute", start_another)
            try:
                await notebook.feed(stage, Add(id="order-2"))
            finally:
                event.remove(Engine, "after_cursor_execute", start_another)

        assert blocked == [False]
        assert await has_count(notebook.app, "reliamq_saga", 0)


@pytest.mark.full
async def test_the_sagas_group_runs_alone_with_a_relay_and_a_prefix(url: str) -> None:
    notebook = Notebook(app=create_app(url, tables=TableSettings(prefix="shop_")))

    async with (
        notebook.app,
        running(partial(notebook.app.run_worker, groups=["saga.notebook"]), notebook.app.run_relay),
    ):
        await notebook.inputs.publish(Begin(remind_in=0))
        await eventually(partial(has_count, notebook.app, "shop_saga_step", 2))

    assert await notebook.notes() == ["begin", "reminder begin"], "a closed application can be read too"


@pytest.mark.soak
async def test_a_flood_of_early_messages_does_not_hold_back_the_start_behind_them(url: str) -> None:
    notebook = Notebook(url=url)

    async with notebook.app:
        for id in range(1200):
            await notebook.inputs.publish(Add(id=id))
        await notebook.inputs.publish(Begin())

        async with running(notebook.app.run_worker):
            await eventually(notebook.notes, 3 * TIMEOUT_SECONDS)


@pytest.mark.full
async def test_an_application_without_a_saga_gets_no_saga_tables(url: str) -> None:
    query = "SELECT name FROM sqlite_master WHERE type = 'table' AND name LIKE '%saga%' ORDER BY name"

    await create_app(url).create_tables()
    assert await sql(url, query) == []
    with pytest.raises(ConfigurationError, match="the database has no table reliamq_saga"):
        await Notebook(url=url).notes()

    await Notebook(url=url).app.create_tables()
    assert await sql(url, query) == ["reliamq_saga", "reliamq_saga_step"]


@pytest.mark.full
@pytest.mark.parametrize("url", ["psycopg", MYSQL], indirect=True)
@pytest.mark.parametrize("exists", [False, True], ids=["no tables", "no permission"])
async def test_a_user_who_cannot_use_the_tables_is_stopped_at_startup(url: str, exists: bool) -> None:
    await (Notebook(url=url).app if exists else create_app(url)).create_tables()
    name = f"user_{uuid.uuid4().hex[:8]}"
    is_postgresql = url.startswith("postgresql")
    user = name if is_postgresql else f"{name}@localhost"
    others = [table for table in TABLES if not table.startswith(("saga", "outbox_sent", "outbox_replay"))]
    grants = [f"GRANT SELECT, INSERT, UPDATE, DELETE ON reliamq_{table} TO {user}" for table in others]
    await sql(url, f"CREATE USER {user}", *grants)

    try:
        limited = make_url(url).set(username=name, password=None).render_as_string(hide_password=False)
        with pytest.raises(ConfigurationError, match=r"lacks a permission.*reliamq_saga"):
            async with Notebook(url=limited).app:
                pass
    finally:
        await sql(url, *[f"DROP OWNED BY {user}"] * is_postgresql, f"DROP USER {user}")


# --- expiry ----------------------------------------------------------------------------------------------------------


@pytest.mark.usefixtures("_small_batches")
@pytest.mark.parametrize("url", ["psycopg", *full("sqlite"), MYSQL, *soak("psycopg-15")], indirect=True)
async def test_only_completed_instances_expire_and_their_history_goes_with_them(url: str) -> None:
    """G7."""
    notebook = Notebook(app=create_app(url, worker=WorkerSettings(processed_window=timedelta(days=40))))
    ages = {"old-1": 41, "old-2": 42, "old-3": 43, "old-4": 44, "old-5": 45, "in the window": 39}
    age = "UPDATE reliamq_saga SET started_at = 1, updated_at = 1, completed_at = completed_at - :age WHERE id = :id"

    async with notebook.app:
        async with running(notebook.app.run_worker):
            for id in (*ages, "open"):
                await notebook.inputs.publish(Begin(id=id))
                await notebook.inputs.publish(Add(id=id, complete=id != "open"))
            await eventually(partial(has_count, notebook.app, "reliamq_saga_step", 14))

        for id, days in {**ages, "open": 1000}.items():
            await rows(notebook.app, age, id=id, age=days * DAY_SECONDS)
        await rows(notebook.app, "UPDATE reliamq_saga SET name = 'another' WHERE id = 'old-5'")
        await rows(notebook.app, "UPDATE reliamq_saga_step SET name = 'another' WHERE id = 'old-5'")

        async with running(notebook.app.run_worker):
            await run_job(notebook.app, "saga-cleaning")

        kept = [("in the window",), ("old-5",), ("open",)]
        assert sorted(await rows(notebook.app, "SELECT id FROM reliamq_saga")) == kept
        assert sorted(await rows(notebook.app, "SELECT id FROM reliamq_saga_step")) == sorted(kept * 2)


async def test_a_retention_below_the_processed_window_is_refused(url: str) -> None:
    """G7."""
    with pytest.raises(ConfigurationError, match=r"saga 'notebook': retention is 1 day.*worker\.processed_window"):
        async with Notebook(url=url, retention=timedelta(days=1)).app:
            pass


# --- tenants ---------------------------------------------------------------------------------------------------------


@pytest.mark.full
@pytest.mark.parametrize("url", ["sqlite", "psycopg"], indirect=True)
async def test_each_tenant_has_its_own_instances_and_timeouts(url: str) -> None:
    tenants = [Tenant("acme", schema="acme"), Tenant("bolt", schema="bolt")]
    notebook = Notebook(app=Reliamq(Settings(broker="memory://tenants", database=url), tenants=lambda: tenants))

    async with run(notebook.app, database=url) as stage:
        await notebook.feed(stage, Add(note="early", cancel=True), tenant="bolt")
        await notebook.feed(stage, Begin(remind_in=1), tenant="acme")
        await stage.advance(seconds=1)
        assert await notebook.notes(tenant="bolt") is None

        await notebook.feed(stage, Begin(remind_in=1), tenant="bolt")
        await stage.advance()
        assert await notebook.notes(tenant="acme") == ["begin", "reminder begin"]
        assert await notebook.notes(tenant="bolt") == ["begin", "early"]
        assert stage.dead_letters == []
        with pytest.raises(ConfigurationError, match="load: tenant must be a name"):
            await notebook.notes()


@pytest.mark.full
@pytest.mark.usefixtures("_small_batches")
async def test_the_instances_of_every_tenant_expire(tmp_path: Path) -> None:
    tenants = [Tenant(name, database=f"sqlite:///{tmp_path}/{name}.db") for name in ("acme", "bolt")]
    notebook = Notebook(app=Reliamq(Settings(broker=f"memory://{uuid.uuid4().hex}"), tenants=lambda: tenants))

    async with notebook.app:
        async with running(notebook.app.run_worker):
            for tenant in tenants:
                for id in range(3):
                    await notebook.inputs.publish(Begin(id=id), tenant=tenant.name)
                await eventually(partial(has_count, notebook.app, "reliamq_saga", 3, tenant.name))

        for tenant in tenants:
            await rows(notebook.app, "UPDATE reliamq_saga SET completed_at = 1", tenant.name)

        async with running(notebook.app.run_worker):
            await run_job(notebook.app, "saga-cleaning")
            for tenant in tenants:
                assert await has_count(notebook.app, "reliamq_saga_step", 0, tenant.name)
