"""Open sagas in `app.status()` and in the gauges."""

from __future__ import annotations

import time

import pytest
from sqlalchemy import event, insert, make_url

from reliamq import Reliamq, Settings, Tenant
from reliamq.app import Internals, databases_of
from reliamq.monitoring import SagaStatus
from reliamq.runtime.tasks import background_tasks
from reliamq.sagas.queries import Position, SagaQueries
from reliamq.sagas.tables import saga_tables
from reliamq.spi import NotPermitted
from reliamq.telemetry import names
from reliamq.telemetry.registry import metrics_registry
from tests.integrations.saga_operations.shop import create_app, row, store
from tests.support.tenants import sql
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio


@pytest.mark.full
async def test_the_status_counts_only_open_instances_and_is_empty_before_the_tables_exist(app: Reliamq) -> None:
    without_sagas = Reliamq(app.settings)
    await without_sagas.create_tables()
    await without_sagas.declare()
    before = await app.status()

    now = time.time()
    others = row("done", now - 9000, completed_at=now), row("other", now - 9000, name="returns")
    await store(app, row("new", now), row("old", now - 3600), *others)
    checkout = (await app.status()).sagas["checkout"]

    assert (await without_sagas.status()).sagas == {}
    assert (before.sagas, before.saga_errors) == ({"checkout": SagaStatus()}, {})
    assert (checkout.open, checkout.oldest_id, checkout.oldest_tenant) == (2, "old", None)
    assert 3599 < checkout.oldest_seconds < 9000


@pytest.mark.full
async def test_the_status_survives_grants_that_predate_the_saga_tables(settings: Settings, postgresql_url: str) -> None:
    await store(create_app(Settings(broker=settings.broker, database=postgresql_url)), row("1", 1))
    await sql(
        postgresql_url,
        "CREATE ROLE before_sagas LOGIN",
        "GRANT SELECT ON ALL TABLES IN SCHEMA public TO before_sagas",
        "REVOKE SELECT ON reliamq_saga FROM before_sagas",
    )
    url = make_url(postgresql_url).set(username="before_sagas").render_as_string(hide_password=False)

    status = await create_app(Settings(broker=settings.broker, database=url)).status()

    assert (status.outbox.waiting, status.sagas) == (0, {})
    assert isinstance(status.saga_errors[None], NotPermitted)


@pytest.mark.full
async def test_a_broken_tenant_is_reported_and_does_not_hide_the_others(
    settings: Settings, tenants: list[Tenant], broken_tenant: Tenant, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(metrics_registry, "enabled", True)
    app = create_app(settings, tenants=tenants)
    now = time.time()
    await store(app, row("1", now), row("2", now), tenant="north")
    await store(app, row("1", now - 3600), tenant="south")
    tenants.append(broken_tenant)

    def gauges(metric: names.Metric) -> dict[tuple[str, ...], float]:
        series = metrics_registry.read().items()
        return {tuple(dict(labels).values()): values[0] for (name, labels), values in series if name == metric.name}

    status = await app.status()
    async with background_tasks(app.watch()):
        await eventually(lambda: gauges(names.OPEN_SAGAS) == {("checkout", "north"): 2, ("checkout", "south"): 1})
        assert gauges(names.SAGA_AGE)["checkout", "south"] > 3599

    checkout = status.sagas["checkout"]
    assert (checkout.open, checkout.oldest_id, checkout.oldest_tenant) == (3, "1", "south")
    assert list(status.saga_errors) == ["east"]
    assert gauges(names.OPEN_SAGAS) == gauges(names.SAGA_AGE) == {}


@pytest.mark.full
async def test_counts_and_pages_read_the_index_of_open_instances(app: Reliamq) -> None:
    table = saga_tables(app.settings.tables).instance
    queries = SagaQueries(Internals(app).sagas.values(), app.settings.tables)
    rows = [row(f"done-{number}", number, completed_at=number) for number in range(3000)]
    await app.create_tables()

    statements = []

    def record(connection: object, cursor: object, statement: str, parameters: object, *_: object) -> None:
        if table.name in statement and statement.startswith("SELECT"):
            statements.append((statement, parameters))

    async with databases_of(app) as databases:
        engine = await databases.engine(None)
        dialect = engine.dialect.name
        async with engine.begin() as connection:
            await connection.execute(insert(table), [*rows, *(row(f"open-{n}", 5000 + n) for n in range(20))])
            await connection.exec_driver_sql(f"ANALYZE {'TABLE' if dialect in ('mysql', 'mariadb') else ''} mq_saga")

        event.listen(engine.sync_engine, "before_cursor_execute", record)
        await queries.count_open(engine)
        await queries.list_open(engine, limit=5, start=Position(5010.0, "", "open-10"))

        explain = "EXPLAIN QUERY PLAN" if dialect == "sqlite" else "EXPLAIN"
        async with engine.connect() as connection:
            results = [await connection.exec_driver_sql(f"{explain} {sql}", values) for sql, values in statements]

    # MySQL also lists the indexes that it has not chosen
    plans = [str([line._mapping.get("key", line) for line in result]) for result in results]
    assert [plan.count("saga_open") for plan in plans] == [2, 1], plans
