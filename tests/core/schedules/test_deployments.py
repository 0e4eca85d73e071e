"""Delayed messages and schedules with older databases, custom table names, tenants, the CLI and the guide."""

from __future__ import annotations

import json
import uuid
from collections.abc import AsyncIterator
from pathlib import Path

import anyio
import pytest
from pydantic import BaseModel
from sqlalchemy import make_url
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession

from reliamq import ConfigurationError, Reliamq, Tenant, idempotency, outbox
from reliamq.database import open_engine
from reliamq.outbox import SqlOutboxStore
from reliamq.settings import Settings, TableSettings
from reliamq.topics import Topic
from tests.support.databases import MYSQL
from tests.support.docs import python, reliamq, titled
from tests.support.outbox import insert_now, running
from tests.support.waiting import eventually

from .conftest import DAY, PAST, add, cancel, execute, only_postgresql, sent, sqlite_by_default

pytestmark = pytest.mark.anyio
OLD_TABLES = ("outbox", "outbox_lease", "outbox_key_lock", "processed", "lease", "lock")
DROP = ("DROP TABLE reliamq_outbox_later", "DROP TABLE reliamq_outbox_schedule")
on_servers = pytest.mark.parametrize("database", ["psycopg", MYSQL], indirect=True)
GUIDE_PROGRAM = """
import anyio
from reminders import app, billed, paid

async def main():
    async with app:
        async with app.transaction() as session:
            reminder_id = billed(session, 1)
            billed(session, 2)
        for _ in range(2):
            async with app.transaction() as session:
                await paid(session, reminder_id)

anyio.run(main)
"""


class Note(BaseModel):
    text: str


def create_app(database: str, tables: TableSettings | None = None, tenants: list[Tenant] | None = None) -> Reliamq:
    settings = Settings(broker=f"memory://{uuid.uuid4()}", database=database, tables=tables or TableSettings())
    return Reliamq(settings, tenants=None if tenants is None else lambda: tenants)


@pytest.fixture
async def restricted_url(engine: AsyncEngine, database: str) -> AsyncIterator[str]:
    """The URL of a user who may create nothing, and has permissions only on the tables of the first release."""
    await idempotency.create_tables_async(engine)
    name = f"user_{uuid.uuid4().hex[:8]}"
    on_postgresql = engine.dialect.name == "postgresql"
    user = name if on_postgresql else f"{name}@localhost"
    grants = [f"GRANT SELECT, INSERT, UPDATE, DELETE ON reliamq_{table} TO {user}" for table in OLD_TABLES]
    sequences = [f"GRANT ALL ON reliamq_outbox_position_seq TO {user}"] * on_postgresql
    await execute(engine, f"CREATE USER {user}", *grants, *sequences)
    yield make_url(database).set(username=name, password=None).render_as_string(hide_password=False)
    await execute(engine, *[f"DROP OWNED BY {user}"] * on_postgresql, f"DROP USER {user}")


@pytest.mark.full
@on_servers
@pytest.mark.parametrize("changes", [DROP, ()], ids=["no tables", "no permissions"])
async def test_a_user_without_the_new_tables_starts_and_relays_as_before(
    engine: AsyncEngine, restricted_url: str, changes: tuple[str, ...]
) -> None:
    await execute(engine, *changes)
    app = create_app(restricted_url)
    app.every("0 3 * * *")(lambda: None)
    async with app, open_engine(restricted_url) as restricted:
        await add(restricted, "one")
        assert ((await SqlOutboxStore(restricted).status()).waiting, await sent(restricted)) == (1, ["one"])
        with pytest.raises(ConfigurationError, match="reliamq_outbox_schedule"):
            await app.run_worker(anyio.Event())


@pytest.mark.parametrize("database", [MYSQL], indirect=True)
async def test_a_user_who_may_create_tables_but_no_indexes_can_start_again(
    engine: AsyncEngine, restricted_url: str, caplog: pytest.LogCaptureFixture
) -> None:
    url = make_url(restricted_url)
    await execute(engine, *DROP, f"GRANT SELECT, CREATE ON `{url.database}`.* TO {url.username}@localhost")
    for _ in range(2):  # the first start leaves a table without its indexes
        async with create_app(restricted_url):
            pass

    assert "lacks an index of reliamq_outbox_later" in caplog.text


@pytest.mark.full
@only_postgresql
async def test_a_read_only_database_does_not_fail_the_creation_of_optional_tables(
    engine: AsyncEngine, caplog: pytest.LogCaptureFixture
) -> None:
    await execute(engine, *DROP)
    await outbox.create_tables_async(engine.execution_options(postgresql_readonly=True))

    assert "cannot execute CREATE TABLE in a read-only transaction" in caplog.text


@only_postgresql
@pytest.mark.soak
async def test_the_command_reports_a_missing_schedule_table_in_one_line(
    engine: AsyncEngine, restricted_url: str, tmp_path: Path
) -> None:
    await execute(engine, *DROP)
    (tmp_path / "nightly_close.py").write_text(titled("guides/delayed-messages.md", "nightly_close.py"))
    (tmp_path / "reliamq.toml").write_text(f'broker = "embedded:///broker.db"\ndatabase = "{restricted_url}"\n')

    ended = reliamq(tmp_path, "run", "nightly_close:app")

    assert ended.returncode == 2
    assert "the database has no table reliamq_outbox_schedule" in ended.stderr.splitlines()[-1]
    assert "Traceback" not in ended.stderr


@sqlite_by_default
async def test_a_missing_table_is_explained_and_the_next_startup_creates_it(engine: AsyncEngine) -> None:
    await execute(engine, *DROP)
    error = "no table reliamq_outbox_later.*start the application once.*migration"
    with pytest.raises(ConfigurationError, match=error):
        await add(engine, "one", at=PAST)
    with pytest.raises(ConfigurationError, match=error):
        await cancel(engine, "one")

    await outbox.create_tables_async(engine)
    await add(engine, "one", at=PAST)
    assert await sent(engine) == ["one"]


@pytest.mark.full
async def test_both_features_use_the_tables_that_the_settings_name(database: str) -> None:
    names = TableSettings(prefix="p" * 31 + "_", schema="Mess-ages" if database.startswith("postgresql") else None)
    app = create_app(database, names)
    seen = set[str]()
    notes = app.topic("notes", Note, key=lambda note: note.text)
    app.every("* * * * * *", name="tick")(lambda: seen.add("tick"))

    @app.handler(notes, group="readers", effects="repeatable")
    async def read(note: Note) -> None:
        seen.add(note.text)

    async with app, running(app.run_worker, app.run_relay):
        async with app.transaction() as session:
            outbox.add(session, notes, Note(text="due"), at=PAST)
            assert await outbox.cancel(session, notes, outbox.add(session, notes, Note(text="cancelled"), at=PAST))
        await eventually(lambda: seen == {"tick", "due"})


@pytest.mark.full
@only_postgresql
async def test_each_tenant_has_its_own_delayed_messages_and_runs(database: str, tmp_path: Path) -> None:
    tenants = [Tenant("acme", schema="acme"), Tenant("bolt", database=f"sqlite:///{tmp_path}/bolt.db")]
    app = create_app(database, tenants=tenants)
    seen = set[str]()
    notes = app.topic("notes", Note, key=lambda note: "one key")

    @app.handler(notes, group="readers", effects="repeatable")
    async def read(note: Note, tenant: Tenant) -> None:
        seen.add(f"{tenant.name}: {note.text}")

    @app.every("* * * * * *")
    async def tick(tenant: Tenant) -> None:
        seen.add(f"{tenant.name}: tick")

    async with open_engine(database) as shared:
        await execute(shared, "CREATE SCHEMA acme")
        await app.create_tables()
        await execute(
            shared, *[statement.replace("TABLE ", "TABLE acme.") for statement in DROP]
        )  # as the first release left it
        acme = shared.execution_options(schema_translate_map={None: "acme"})
        async with app, AsyncSession(acme) as adding:
            await add_note(acme, notes, "due")
            outbox.add(adding, notes, Note(text="at once"))
            await adding.run_sync(insert_now)
            async with app.outbox_store(tenant="acme") as store:
                assert await store.claim("relay", limit=10, lease=DAY) == []  # the tenant's key is locked
            await adding.commit()
            async with running(app.run_worker, app.run_relay):
                await eventually(lambda: seen == {"acme: at once", "acme: due", "acme: tick", "bolt: tick"})


async def add_note(engine: AsyncEngine, notes: Topic[Note], text: str) -> None:
    async with AsyncSession(engine) as session, session.begin():
        outbox.add(session, notes, Note(text=text), at=PAST)


@pytest.mark.full
def test_the_program_of_the_manual_runs_and_the_status_counts_its_reminder(tmp_path: Path) -> None:
    (tmp_path / "reminders.py").write_text(titled("guides/delayed-messages.md", "reminders.py"))
    (tmp_path / "reliamq.toml").write_text('broker = "embedded:///broker.db"\ndatabase = "sqlite:///app.db"\n')

    assert python(tmp_path, "-c", GUIDE_PROGRAM) == "too late to cancel the reminder\n"
    assert reliamq(tmp_path, "outbox", "status", "--app", "reminders:app").stdout == "0 pending; 1 delayed; 0 parked\n"
    assert json.loads(reliamq(tmp_path, "outbox", "status", "--app", "reminders:app", "--json").stdout)["later"] == 1
