"""The pages of topics and groups: throughput, latency, lag and charts."""

from __future__ import annotations

import re
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path

import httpx
import pytest
from sqlalchemy import func, insert, select, text, update
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import Reliamq, Settings, Tenant, outbox
from reliamq.idempotency.tables import lease, processed
from reliamq.outbox.table import SentMessage
from reliamq.settings import HistorySettings, OutboxSettings, ServiceSettings
from reliamq.stores.history_tables import history_tables
from reliamq.ui.activity import cache
from reliamq.ui.charts import build_chart
from reliamq.ui.overview import GroupSample
from tests.integrations.ui.conftest import Order, Shop, operator_client, poll_page, relaying
from tests.integrations.ui.test_dashboard import HTML
from tests.support.broker_app import running_worker
from tests.support.servers.closed_port import CLOSED_ADDRESS
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("_unhurried_history")]
KEEP = OutboxSettings(keep=timedelta(days=1))
WINDOW_SECONDS = timedelta(days=14).total_seconds()
BILLING = {"topic": "orders", "group": "billing"}


def billing_app(
    folder: Path, database: str | None, *, tenants: list[Tenant] | None = None, **options: object
) -> Reliamq:
    settings = Settings(broker=f"embedded:///{folder}/broker.db", database=database, **options)
    app = Reliamq(settings, tenants=tenants and (lambda: tenants))
    orders = app.topic("orders", Order)

    @app.handler(orders, group="billing", effects="transaction")
    async def bill(order: Order, session: AsyncSession) -> None:
        pass

    return app


async def measured(client: httpx.AsyncClient, path: str, **params: str) -> dict:
    return await poll_page(client, path, lambda page: page["is_ready"], **params)


async def overview_totals(client: httpx.AsyncClient) -> dict:
    return (await poll_page(client, "/", lambda page: page["throughput"]["is_ready"]))["throughput"]


def total(throughput: dict) -> int:
    return round(sum(10 * (rate["per_second"] or 0) for rate in throughput["rates"]))


async def add_sent(app: Reliamq, count: int, at: float, tenant: str | None = None) -> None:
    """Add the kept rows of messages that were created and sent at a time."""
    created = datetime.fromtimestamp(at, UTC).isoformat()
    row = {"bucket": 0, "topic": "orders", "type": "Order", "source": "", "content_type": "", "body": b""}
    async with app.transaction(tenant=tenant) as session:
        rows = [{**row, "position": n, "message_id": f"m{n}", "time": created, "sent_at": at} for n in range(count)]
        await session.execute(insert(SentMessage.__table__), rows)


async def add_handled(app: Reliamq, times: list[float], tenant: str | None = None) -> None:
    prefix = f"{tenant}/" if tenant else ""
    row = {"topic": "orders", "group_name": "billing", "message_type": "Order"}
    rows = [{**row, "message_id": f"{prefix}m{n}", "expires_at": at + WINDOW_SECONDS} for n, at in enumerate(times)]
    async with app.transaction(tenant=tenant) as session:
        await session.execute(insert(processed), rows)


@pytest.mark.full
async def test_throughput_and_latency_come_from_kept_rows_and_the_inbox(tmp_path: Path, database_url: str) -> None:
    app = billing_app(tmp_path, database_url, outbox=KEEP)
    start = time.time() // 10 * 10 - 300
    async with app:
        await add_sent(app, 30, start + 6)
        await add_handled(app, [start + 6.5 + seconds for seconds in range(20)] + [start - 3600])

    async with operator_client(app) as dashboard:
        topic = await measured(dashboard, "/topic", topic="orders")

    (group,) = topic["groups"]
    busy = {rate["at"]: rate["per_second"] for rate in group["handled"]["rates"] if rate["per_second"]}
    ends = [datetime.fromtimestamp(start + seconds, UTC).isoformat() for seconds in (10, 20, 30)]
    assert busy == dict(zip(ends, (0.4, 1.0, 0.6), strict=True))
    assert (total(topic["sent"]), topic["sent"]["per_second"]) == (30, 0)
    assert group["latency"] == {"samples": 20, "median_seconds": 10, "p95_seconds": 18.5, "note": ""}


async def test_every_kind_of_handler_is_counted_from_the_rows_of_a_real_worker(tmp_path: Path) -> None:
    history = HistorySettings(keep=timedelta(days=1))
    app = billing_app(tmp_path, f"sqlite:///{tmp_path}/shop.db", outbox=KEEP, history=history)
    events = history_tables(app.settings.tables).event

    async def ignore(order: Order) -> None:
        pass

    for effects in ("lease", "repeatable"):
        app.handler(app.topics["orders"], group=effects, effects=effects)(ignore)

    async def has_all_rows() -> bool:
        queries = [select(func.count()).select_from(table) for table in (SentMessage, processed, events)]
        async with app.transaction() as session:
            counts = [await session.scalar(query) for query in (*queries, select(func.count()).where(lease.c.done))]
        return counts == [3] * 4

    async with app:
        async with running_worker(app), relaying(app):
            async with app.transaction() as session:
                for number in range(3):
                    outbox.add(session, app.topics["orders"], Order(number=number))
            await eventually(has_all_rows)

        async with app.transaction() as session:  # the current interval is not counted
            await session.execute(update(SentMessage).values(sent_at=SentMessage.sent_at - 10))
            for table in (processed, lease, events):
                await session.execute(update(table).values(expires_at=table.c.expires_at - 10))

    async with operator_client(app) as dashboard:
        topic = await measured(dashboard, "/topic", topic="orders")
        totals = await overview_totals(dashboard)
        pages = [await dashboard.get(path, headers=HTML) for path in ("/topics", "/topic?topic=orders")]
        pages.append(await dashboard.get("/group", params=BILLING, headers=HTML))

    assert [(total(group["handled"]), group["latency"]["samples"]) for group in topic["groups"]] == [(3, 3)] * 3
    assert total(topic["sent"]) == 3
    assert [total(totals[name]) for name in ("sent", "handled", "failed")] == [3, 9, 0]
    assert [page.status_code for page in pages] == [200] * 3
    assert ['aria-label="Handled over time"' in page.text for page in pages] == [False, True, True]


@pytest.mark.full
async def test_a_figure_without_data_is_unknown_and_names_the_setting(tmp_path: Path) -> None:
    shop = Shop(tmp_path, groups=["shipping"])
    async with shop.app, operator_client(shop.app) as dashboard:
        topic = await measured(dashboard, "/topic", topic="orders")
        page = await dashboard.get("/group", params=BILLING, headers=HTML)
        totals = await overview_totals(dashboard)

    for name, setting in {"sent": "outbox.keep", "handled": "history.keep", "failed": "history.keep"}.items():
        assert (totals[name]["per_second"], setting in totals[name]["note"]) == (None, True)

    figures = {group["now"]["group"]: group["handled"] for group in topic["groups"]} | {"sent": topic["sent"]}
    for name, setting in {"sent": "outbox.keep", "billing": "history.keep", "shipping": "services"}.items():
        assert (figures[name]["per_second"], setting in figures[name]["note"]) == (None, True)
    assert "Set history.keep" in page.text


@pytest.mark.parametrize(("options", "name"), [({}, "shop"), ({"source": "<b>billing"}, "&lt;b&gt;billing")])
async def test_pages_name_their_service_in_the_title_and_the_header(tmp_path: Path, options: dict, name: str) -> None:
    async with operator_client(billing_app(tmp_path, f"sqlite:///{tmp_path}/shop.db", **options)) as dashboard:
        pages = [await dashboard.get(path, headers=HTML) for path in ("/jobs", "/topic?topic=unknown")]
        pages.append(await dashboard.get("/login", headers=HTML, auth=None))

    for page in pages:
        assert f" · {name} · reliamq</title>" in page.text
        assert f"<bdi>{name}</bdi>" in page.text


async def test_all_pages_work_without_a_database(tmp_path: Path) -> None:
    app = Reliamq(Settings(broker=f"embedded:///{tmp_path}/broker.db"))
    app.topic("orders", Order, groups=["billing"])
    paths = ["/", "/topics", "/topic?topic=orders", "/delayed", "/schedules", "/search?q=1", "/message?id=1"]
    paths += ["/retries?topic=orders&group=billing", "/outbox-retries"]
    async with operator_client(app) as dashboard:
        statuses = {path: (await dashboard.get(path, headers=HTML)).status_code for path in paths}
        group = await dashboard.get("/group", params=BILLING, headers=HTML)

    assert statuses == dict.fromkeys(paths, 200)
    assert "none is configured" in group.text


@pytest.mark.full
async def test_intervals_beyond_the_row_limit_are_unknown_and_not_zero(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cache, "MAX_ROWS", 15)
    app = billing_app(tmp_path, f"sqlite:///{tmp_path}/shop.db")
    start = time.time() // 10 * 10 - 300
    async with app:
        await add_handled(app, [start + 0.5 + seconds for seconds in range(30)])

    async with operator_client(app) as dashboard:
        activity = (await measured(dashboard, "/group", **BILLING))["activity"]

    rates = [rate["per_second"] for rate in activity["handled"]["rates"]]
    assert (rates[0], next(rate for rate in rates if rate is not None), total(activity["handled"])) == (None, 1, 10)
    assert "outbox.keep" in activity["latency"]["note"]


@pytest.mark.full
async def test_a_later_measurement_adds_late_commits_and_keeps_older_counts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cache, "MIN_TTL_SECONDS", 0)
    monkeypatch.setattr(cache, "TTL_FACTOR", 0)
    app = billing_app(tmp_path, f"sqlite:///{tmp_path}/shop.db")
    async with app, operator_client(app) as dashboard:
        await add_handled(app, [time.time() - 300])
        assert total((await measured(dashboard, "/group", **BILLING))["activity"]["handled"]) == 1

        async with app.transaction() as session:
            await session.execute(processed.delete())
        await add_handled(app, [time.time() - 11] * 2)
        await poll_page(
            dashboard, "/group", lambda page: page["is_ready"] and total(page["activity"]["handled"]) == 3, **BILLING
        )


@pytest.mark.full
async def test_latency_is_not_measured_with_a_table_scan(tmp_path: Path) -> None:
    app = billing_app(tmp_path, f"sqlite:///{tmp_path}/shop.db", outbox=KEEP)
    async with app:
        await add_sent(app, 1, time.time() - 60)
        await add_handled(app, [time.time() - 50])
        async with app.transaction() as session:
            await session.execute(text("DROP INDEX reliamq_outbox_sent_id"))

    async with operator_client(app) as dashboard:
        latency = (await measured(dashboard, "/group", **BILLING))["activity"]["latency"]

    assert (latency["samples"], "index" in latency["note"]) == (0, True)


@pytest.mark.full
async def test_tenants_are_summed_and_an_unavailable_tenant_is_reported(tmp_path: Path) -> None:
    tenants = [Tenant(name, database=f"sqlite:///{tmp_path}/{name}.db") for name in ("north", "south")]
    app = billing_app(tmp_path, None, tenants=tenants, outbox=KEEP)
    start = time.time() - 100
    async with app:
        for tenant, seconds in (("north", 1), ("south", 3)):
            await add_sent(app, 2, start - seconds, tenant)
            await add_handled(app, [start] * 2, tenant)

    tenants.append(Tenant("east", database=f"postgresql://{CLOSED_ADDRESS}/east"))
    async with operator_client(app) as dashboard:
        page = await measured(dashboard, "/group", **BILLING)
        totals = await overview_totals(dashboard)

    assert total(page["activity"]["handled"]) == total(totals["handled"]) == 4
    assert "Incomplete" in totals["handled"]["note"]
    assert page["activity"]["latency"]["median_seconds"] == pytest.approx(2, abs=0.01)
    assert any("'east' cannot be read, so throughput" in error for error in page["troubles"])


@pytest.mark.full
async def test_the_group_of_another_service_is_read_from_its_database(tmp_path: Path) -> None:
    billing = billing_app(tmp_path, f"sqlite:///{tmp_path}/billing.db")
    database = f"sqlite:///{tmp_path}/shop.db"
    services = {
        "billing": ServiceSettings(database=billing.settings.database),
        "same": ServiceSettings(database=database),
    }
    shop = Reliamq(Settings(broker=billing.settings.broker, database=database, outbox=KEEP, services=services))
    shop.topic("orders", Order, groups=["billing"])
    start = time.time() - 100
    async with shop, billing:
        await add_sent(shop, 2, start)
        await add_handled(billing, [start + 5] * 2)

    async with operator_client(shop) as dashboard:
        topic = await measured(dashboard, "/topic", topic="orders")

    (group,) = topic["groups"]
    assert (total(topic["sent"]), total(group["handled"])) == (2, 2)
    assert group["latency"]["median_seconds"] == pytest.approx(5, abs=0.01)


@pytest.mark.full
@pytest.mark.parametrize(
    "path",
    ["/topic?topic=<b>", "/group?topic=orders&group=<b>", "/retries?topic=orders&group=<b>", "/delayed?tenant=<b>"],
)
async def test_an_unknown_name_is_not_found_and_stays_text(dashboard: httpx.AsyncClient, path: str) -> None:
    response = await dashboard.get(path, headers=HTML)

    assert (response.status_code, "&lt;b&gt;" in response.text, "<b>" in response.text) == (404, True, False)


@pytest.mark.parametrize(
    ("peak", "unit", "labels"),
    [
        (0, "count", ["2", "1", "0"]),
        (476, "count", ["500", "250", "0"]),
        (2_600_000, "count", ["3M", "1.5M", "0"]),
        (0.5, "rate", ["0.6", "0.3", "0"]),
        (400, "seconds", ["8 min", "4 min", "0"]),
    ],
)
def test_a_chart_has_round_labels_and_a_gap_for_an_unknown_value(peak: float, unit: str, labels: list[str]) -> None:
    noon = datetime(2026, 1, 1, 12, tzinfo=UTC)
    samples = [GroupSample(noon + timedelta(minutes=15 * n), 0, value) for n, value in enumerate([0, None, peak])]

    chart = build_chart([("", samples, "oldest_seconds")], unit)

    assert (chart.y_labels, chart.x_labels) == (labels, ["12:00", "12:15", "12:30"])
    assert re.findall(r"M([\d.]+)", chart.lines[0].path) == ["0.0", "600.0"]
