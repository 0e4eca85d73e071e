"""The lists of delayed messages and of schedules."""

from __future__ import annotations

import time
from datetime import UTC, datetime, timedelta
from pathlib import Path

import httpx
import pytest
from sqlalchemy import insert

from reliamq import Reliamq, Settings, Tenant, outbox
from reliamq.outbox.table import OutboxSchedule
from reliamq.ui import delayed, schedules
from tests.integrations.ui.conftest import Order, operator_client
from tests.integrations.ui.test_dashboard import HTML
from tests.support.servers.closed_port import CLOSED_ADDRESS

pytestmark = pytest.mark.anyio
MIDNIGHT = datetime(2100, 1, 1, tzinfo=UTC)


async def all_pages(client: httpx.AsyncClient, **params: str) -> list[list[tuple[str | None, str]]]:
    pages = []
    start = ""
    while start is not None:
        page = (await client.get("/delayed", params={**params, "start": start})).raise_for_status().json()
        pages.append([(message["tenant"], message["id"]) for message in page["messages"]])
        start = page["next"]
    return pages


def app_with_tenants(folder: Path) -> tuple[Reliamq, list[Tenant]]:
    tenants = [Tenant(name, database=f"sqlite:///{folder}/{name}.db") for name in ("north", "south")]
    return Reliamq(Settings(broker=f"embedded:///{folder}/broker.db"), tenants=lambda: tenants), tenants


async def test_delayed_messages_come_in_pages_by_due_time_without_their_bodies(
    tmp_path: Path, database_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(delayed, "PAGE_SIZE", 2)
    app = Reliamq(Settings(broker=f"embedded:///{tmp_path}/broker.db", database=database_url))
    orders = app.topic("orders", Order, key=lambda order: order.account, groups=["billing"])
    async with app, app.transaction() as session:
        for number, days in enumerate([3, 1, 2, 4, 0]):
            at = MIDNIGHT + timedelta(days=days, microseconds=123_457)
            outbox.add(session, orders, Order(number=number, account="<b>", note="secret"), id=f"m{number}", at=at)

    async with operator_client(app) as dashboard:
        pages = await all_pages(dashboard)
        html = (await dashboard.get("/delayed", headers=HTML)).text

    assert [[message_id for _, message_id in page] for page in pages] == [["m4", "m1"], ["m2", "m0"], ["m3"]]
    assert all(shown in html for shown in ("2100-01-01 00:00:00 UTC", "&lt;b&gt;", 'rel="next"'))
    assert "secret" not in html


@pytest.mark.full
async def test_the_pages_of_tenants_with_equal_due_times_neither_skip_nor_repeat_a_message(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(delayed, "PAGE_SIZE", 3)
    app, tenants = app_with_tenants(tmp_path)
    orders = app.topic("orders", Order, groups=["billing"])
    async with app:
        for tenant, count in (("north", 6), ("south", 2)):
            async with app.transaction(tenant=tenant) as session:
                for number in range(count):
                    outbox.add(session, orders, Order(number=number), id=f"m{number}", at=MIDNIGHT)

    tenants.append(Tenant("east", database=f"postgresql://{CLOSED_ADDRESS}/east"))
    async with operator_client(app) as dashboard:
        listed = [message for page in await all_pages(dashboard) for message in page]
        of_south = await all_pages(dashboard, tenant="south")
        (error,) = (await dashboard.get("/delayed")).json()["troubles"]

    assert of_south == [[("south", "m0"), ("south", "m1")]]
    assert sorted(listed) == [*(("north", f"m{number}") for number in range(6)), *of_south[0]]
    assert "tenant 'east' cannot be read" in error


@pytest.mark.full
@pytest.mark.parametrize("start", ["x", "nan:1:", "1:1", f"1:{10**19}:"])
async def test_an_invalid_cursor_is_refused(dashboard: httpx.AsyncClient, start: str) -> None:
    assert (await dashboard.get("/delayed", params={"start": start})).status_code == 400


async def test_schedules_show_their_progress_for_each_tenant(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(schedules, "PAGE_SIZE", 1)
    app, _ = app_with_tenants(tmp_path)

    @app.every("0 3 * * *", effects="repeatable")
    async def report() -> None:
        pass

    last_run = int(time.time() // 86_400 - 3) * 86_400 + 3 * 3600
    progress = {"name": "report", "rule": app.schedules["schedule.report"].times.rule, "done_until": last_run}
    async with app, app.transaction(tenant="north") as session:
        await session.execute(insert(OutboxSchedule).values(progress))

    async with operator_client(app) as dashboard:
        (north,), (south,) = [(await dashboard.get(f"/schedules?page={page}")).json()["schedules"] for page in (1, 99)]
        pages = [(await dashboard.get(f"/schedules?tenant={name}", headers=HTML)).text for name in ("north", "south")]
        group = await dashboard.get("/group?topic=schedule.report&group=schedule.report", headers=HTML)

    times = [datetime.fromisoformat(north[name]).timestamp() for name in ("last_due_at", "overdue_since")]
    assert times == [last_run, last_run + 86_400]
    assert (south["tenant"], south["last_due_at"], south["next_due_at"][11:16]) == ("south", None, "03:00")
    assert ("overdue" in pages[0], "never started" in pages[1], group.status_code) == (True, True, 200)
