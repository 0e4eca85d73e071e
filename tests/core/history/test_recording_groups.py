"""An application describes its groups in its database, so that other services can interpret its inbox."""

from __future__ import annotations

import logging
import time
import uuid
from collections.abc import AsyncIterator
from datetime import timedelta
from pathlib import Path
from typing import Any

import anyio
import pytest
from pydantic import BaseModel
from sqlalchemy import make_url, select
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import CloudEvents, FencingToken, Reliamq, Settings, Tenant, outbox
from reliamq.brokers import BrokerConnections
from reliamq.database import open_engine
from reliamq.settings import DEFAULT_TABLES, WorkerSettings
from reliamq.stores.group_table.rows import WHOLE_GROUP
from reliamq.stores.history_tables import history_tables
from reliamq.testing import run
from tests.support.databases import MYSQL, database_url
from tests.support.jobs import run_job
from tests.support.outbox import running
from tests.support.tenants import sql
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("_unhurried_history")]
OLD_TABLES = (
    "outbox",
    "outbox_lease",
    "outbox_key_lock",
    "outbox_later",
    "outbox_schedule",
    "processed",
    "lease",
    "lock",
)
DROP = tuple(f"DROP TABLE reliamq_history_{name}" for name in ("group", "event", "progress"))
DAY_SECONDS = 86_400


class Placed(BaseModel):
    number: int = 1


class Paid(BaseModel):
    number: int = 1


@pytest.fixture
def url(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    return database_url(request, getattr(request, "param", "sqlite"), tmp_path)


def create_app(url: str, *, placed: str | None = "transaction", paid: bool = False, **options: Any) -> Reliamq:
    """Return an application whose group `books` handles `Placed` with these effects, and possibly `Paid`."""
    tenants = options.pop("tenants", None)
    app = Reliamq(Settings(broker=f"memory://{uuid.uuid4()}", database=url, **options), tenants=tenants)
    orders = app.topic("orders", Placed, Paid, groups=["books", "shipping"])

    async def in_transaction(order: Placed, session: AsyncSession) -> None: ...
    async def with_lease(order: Placed, token: FencingToken) -> None: ...
    async def repeatable(order: Placed) -> None: ...
    async def pay(order: Paid, session: AsyncSession) -> None: ...

    if placed is not None:
        functions: Any = {"transaction": in_transaction, "lease": with_lease, "repeatable": repeatable}
        app.handler(orders, group="books", effects=placed)(functions[placed])  # type: ignore[arg-type]
    if paid:
        app.handler(orders, group="books", effects="transaction")(pay)
    return app


async def read_rows(url: str, group: str = "books") -> dict[str, Any]:
    table = history_tables(DEFAULT_TABLES).group
    async with open_engine(url) as engine, engine.connect() as connection:
        return {row.message_type: row for row in await connection.execute(select(table).filter_by(group_name=group))}


async def read_evidence(url: str, group: str = "books") -> dict[str, str]:
    return {name: row.evidence for name, row in (await read_rows(url, group)).items()}


async def deploy(app: Reliamq) -> dict[str, Any]:
    """Start and stop a worker, and return the rows that it leaves."""
    async with app, running(app.run_worker):
        await anyio.lowlevel.checkpoint()
    return await read_rows(str(app.settings.database))


async def age_rows(url: str, seconds: int) -> None:
    await sql(url, f"UPDATE reliamq_history_group SET last_seen_at = last_seen_at - {seconds}")


@pytest.mark.full
@pytest.mark.parametrize("url", ["psycopg", "sqlite", "asyncpg", MYSQL], indirect=True)
async def test_applications_that_open_together_record_their_groups_once(url: str) -> None:
    await create_app(url).create_tables()
    before = time.time()

    async with anyio.create_task_group() as tasks:
        for _ in range(2):
            tasks.start_soon(deploy, create_app(url))

    assert await read_evidence(url) == {WHOLE_GROUP: "none", "Placed": "inbox"}
    assert await read_evidence(url, "shipping") == {WHOLE_GROUP: "elsewhere"}
    row = (await read_rows(url))["Placed"]
    assert before <= row.first_seen_at <= row.last_seen_at
    assert (row.evidence_seconds, row.changed_at) == (14 * DAY_SECONDS, None)

    assert (await deploy(create_app(url, placed="lease")))["Placed"].evidence == "lease"


@pytest.mark.full
async def test_a_restart_with_the_same_code_writes_nothing_until_a_refresh_is_due(url: str) -> None:
    first = await deploy(create_app(url))
    assert await deploy(create_app(url)) == first

    await age_rows(url, 600)
    refreshed = await deploy(create_app(url))

    assert refreshed["Placed"].last_seen_at == refreshed[WHOLE_GROUP].last_seen_at > first["Placed"].last_seen_at
    assert (refreshed["Placed"].first_seen_at, refreshed["Placed"].changed_at) == (first["Placed"].first_seen_at, None)


@pytest.mark.full
async def test_a_handler_that_is_added_removed_and_restored_leaves_a_trace_of_each_step(url: str) -> None:
    await deploy(create_app(url))
    added = await deploy(create_app(url, paid=True))
    assert added["Paid"].first_seen_at > added["Placed"].first_seen_at

    removed = await deploy(create_app(url))
    assert removed["Paid"].last_seen_at < removed[WHOLE_GROUP].last_seen_at == removed["Placed"].last_seen_at

    restored = await deploy(create_app(url, paid=True))
    assert restored["Paid"].first_seen_at == added["Paid"].first_seen_at
    assert restored["Paid"].changed_at == restored[WHOLE_GROUP].last_seen_at
    assert restored["Placed"].changed_at is None


@pytest.mark.full
async def test_other_evidence_or_a_longer_window_does_not_apply_to_older_messages(url: str) -> None:
    await deploy(create_app(url))
    longer = (await deploy(create_app(url, worker=WorkerSettings(processed_window=timedelta(days=30)))))["Placed"]
    assert longer.changed_at == longer.last_seen_at - 14 * DAY_SECONDS

    changed = (await deploy(create_app(url, placed="repeatable")))["Placed"]
    assert (changed.evidence, changed.changed_at) == ("none", changed.last_seen_at)


@pytest.mark.full
async def test_only_workers_change_the_rows_of_their_group(url: str) -> None:
    first = await deploy(create_app(url))

    for app in (create_app(url, paid=True), create_app(url, placed=None)):
        async with app, running(app.run_relay):
            await anyio.lowlevel.checkpoint()

    assert await read_rows(url) == first


@pytest.mark.full
async def test_a_group_that_has_moved_to_another_service_is_eventually_marked_as_such(url: str) -> None:
    await deploy(create_app(url))
    await age_rows(url, 2 * DAY_SECONDS)

    async with create_app(url, placed=None):
        assert (await read_evidence(url))[WHOLE_GROUP] == "elsewhere"


@pytest.mark.full
@pytest.mark.parametrize(("paid", "expected"), [(True, "inbox"), (False, "upcast")])
async def test_an_upcast_that_can_change_the_type_has_evidence_only_if_every_type_has(
    url: str, paid: bool, expected: str
) -> None:
    app = create_app(url, paid=paid)
    orders = app.topics["orders"]
    orders.upcast("Changed")(lambda body: ("Placed", body))
    orders.upcast(Paid)(lambda body: body)

    @orders.upcast(Placed)
    def add_number(body: dict[str, Any]) -> dict[str, Any]:
        return {"number": 0, **body}

    async with app:
        assert await read_evidence(url) == {
            WHOLE_GROUP: "none",
            "Placed": "inbox",
            "Paid": expected,
            "Changed": expected,
        }


@pytest.mark.full
async def test_the_inbox_is_no_evidence_for_an_external_topic(url: str) -> None:
    app = create_app(url, placed=None)

    @app.handler(app.topic("legacy", Placed, external=CloudEvents()), group="mail", effects="transaction")
    async def mail(order: Placed, session: AsyncSession) -> None: ...

    async with app:
        assert (await read_evidence(url, "mail"))["Placed"] == "none"


@pytest.mark.full
async def test_each_of_several_brokers_records_its_groups(url: str) -> None:
    app = create_app(url, brokers={"other": f"memory://{uuid.uuid4()}"})
    app.topic("mails", Placed, groups=["mail"], broker="other")

    async with app:
        assert sorted(await sql(url, "SELECT DISTINCT topic FROM reliamq_history_group")) == ["mails", "orders"]


@pytest.mark.full
async def test_a_new_tenant_gets_the_rows_from_a_running_worker(
    url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("reliamq.tenancy.directory.REFRESH_INTERVAL_SECONDS", 0.05)

    # The recorded time is late by the latency of a query, so the declaration must be older than any such delay
    declared_at = time.monotonic() - 120
    monkeypatch.setattr(BrokerConnections, "declared_at", lambda *_: declared_at)

    acme, bolt = (f"sqlite:///{tmp_path}/{name}.db" for name in ("acme", "bolt"))
    tenants = [Tenant("acme", database=acme)]
    app = create_app(url, placed="lease", tenants=lambda: list(tenants))

    async with app, running(app.run_worker):
        assert await read_evidence(acme) == {WHOLE_GROUP: "none", "Placed": "none"}  # the leases are in `url`
        added_at = time.time()
        tenants.append(Tenant("bolt", database=bolt))

        async def is_prepared():
            await run_job(app, "group-recording")
            return await sql(bolt, "SELECT 1 FROM sqlite_master WHERE name = 'reliamq_history_progress'")

        await eventually(is_prepared)
        rows = await eventually(lambda: read_rows(bolt))

    assert rows["Placed"].first_seen_at < added_at


@pytest.mark.full
async def test_the_test_harness_records_in_its_own_database(tmp_path: Path) -> None:
    services = {"billing": {"database": f"sqlite:///{tmp_path}/billing.db"}}
    app = create_app(f"sqlite:///{tmp_path}/real.db", services=services)

    async with run(app):
        assert (await read_evidence(str(app.settings.database)))["Placed"] == "inbox"
        assert app.settings.services == {}

    assert list(tmp_path.iterdir()) == []


@pytest.fixture
async def restricted_url(url: str) -> AsyncIterator[str]:
    """The URL of a user who may create nothing, and may only use the tables of earlier releases."""
    await create_app(url).create_tables()
    name = f"user_{uuid.uuid4().hex[:8]}"
    is_postgresql = url.startswith("postgresql")
    user = name if is_postgresql else f"{name}@localhost"

    grants = [f"GRANT SELECT, INSERT, UPDATE, DELETE ON reliamq_{table} TO {user}" for table in OLD_TABLES]
    sequences = [f"GRANT ALL ON reliamq_outbox_position_seq TO {user}"] * is_postgresql
    await sql(url, f"CREATE USER {user}", *grants, *sequences)
    yield make_url(url).set(username=name, password=None).render_as_string(hide_password=False)
    await sql(url, *[f"DROP OWNED BY {user}"] * is_postgresql, f"DROP USER {user}")


@pytest.mark.full
@pytest.mark.parametrize("url", ["psycopg", MYSQL], indirect=True)
@pytest.mark.parametrize("changes", [DROP, ("SELECT 1",)], ids=["no tables", "no permission"])
async def test_a_user_without_the_history_tables_runs_as_before_with_one_log_line(
    url: str, restricted_url: str, changes: tuple[str, ...], caplog: pytest.LogCaptureFixture
) -> None:
    await sql(url, *changes)
    app = create_app(restricted_url)
    orders = app.topics["orders"]
    handled = []

    @app.handler(orders, group="mail", effects="transaction")
    async def mail(order: Placed, session: AsyncSession) -> None:
        handled.append(order)

    with caplog.at_level(logging.INFO):
        async with app, running(app.run_worker, app.run_relay):
            async with app.transaction() as session:
                outbox.add(session, orders, Placed())
            await eventually(lambda: handled)

    (record,) = [record for record in caplog.records if "history" in record.getMessage()]
    assert record.levelno == logging.INFO
    assert record.getMessage().startswith("message history is unavailable in")


@pytest.mark.full
async def test_a_tenant_from_an_earlier_release_gets_the_tables_at_startup(url: str, tmp_path: Path) -> None:
    acme = f"sqlite:///{tmp_path}/acme.db"
    app = create_app(url, tenants=lambda: [Tenant("acme", database=acme)])
    await app.create_tables()
    await sql(acme, *DROP)

    async with app:
        assert (await read_evidence(acme))["Placed"] == "inbox"
