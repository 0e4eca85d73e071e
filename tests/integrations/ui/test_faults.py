"""The dashboard during concurrent changes, outages and shutdown."""

from __future__ import annotations

import asyncio
import re
import socket
from contextlib import aclosing, nullcontext
from datetime import UTC, datetime
from pathlib import Path
from signal import SIGINT

import anyio
import httpx
import pytest
from sqlalchemy import Engine, event

from reliamq import Reliamq, Settings, Tenant
from reliamq.spi import GroupStatus
from reliamq.ui import Page, background, failed_messages, jobs, scans
from reliamq.ui.overview import GroupRow, Sample
from tests.integrations.ui.conftest import (
    LOGINS,
    PASSWORD,
    Order,
    Shop,
    client_of,
    operator_client,
    poll_page,
    read_failures,
    start_job,
    wait_for_job,
)
from tests.integrations.ui.served import served, write_shop
from tests.integrations.ui.test_dashboard import HTML, park
from tests.support.docs import python, titled
from tests.support.servers.closed_port import CLOSED_ADDRESS
from tests.support.timeouts import TIMEOUT_SECONDS

pytestmark = pytest.mark.anyio
DROP = {"action": "drop", "scope": "all"}


async def test_a_job_that_finds_more_than_was_counted_changes_nothing(shop: Shop, dashboard: httpx.AsyncClient) -> None:
    await shop.add_dead_letters([shop.dead_letter(2)])
    form = (await dashboard.post("/jobs", json=DROP, headers=HTML)).text.partition('<form method="post" action="')[2]
    await shop.add_dead_letters([shop.dead_letter(1)])  # its worker's clock is behind

    job = await wait_for_job(dashboard, (await dashboard.post(form.partition('"')[0].replace("&amp;", "&"))).json())

    assert (job["state"], "count again" in job["trouble"], len(await shop.dead_letter_ids())) == ("failed", True, 2)


@pytest.mark.full
async def test_a_message_that_fails_during_the_scan_is_not_counted(shop: Shop, dashboard: httpx.AsyncClient) -> None:
    """Other new failures may be in a range that is already scanned, and the job would include them."""
    await shop.add_dead_letters([shop.dead_letter(1), shop.dead_letter(2, died_at=datetime(2100, 1, 1, tzinfo=UTC))])

    await wait_for_job(dashboard, await start_job(dashboard, **DROP))

    assert await shop.dead_letter_ids() == ["order-2"]


@pytest.mark.full
async def test_a_message_that_failed_after_the_list_was_read_can_be_dropped_from_its_page(
    shop: Shop, dashboard: httpx.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scans, "MIN_TTL_SECONDS", 300)
    await read_failures(dashboard, "/failures")
    await shop.add_dead_letters([shop.dead_letter(1)])
    (seen,) = (await dashboard.get("/message?id=order-1")).json()["sightings"]

    counted = await dashboard.post("/jobs", json={"action": "drop", "scope": "only", "only": [seen["ref"]]})

    assert counted.json()["count"] == 1


async def test_parked_rows_beyond_the_scan_limit_are_mentioned_and_never_dropped(
    shop: Shop, dashboard: httpx.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(failed_messages, "MAX_PARKED_ROWS", 3)
    monkeypatch.setattr(jobs, "BATCH_BYTES", 1)
    async with shop.app:
        await park(shop.app, shop.orders, *range(5))
    await read_failures(dashboard, "/failures", place="parked")
    assert "so there may be more" in (await dashboard.get("/failures?place=parked", headers=HTML)).text

    job = await wait_for_job(dashboard, await start_job(dashboard, place="parked", **DROP))

    assert (job["state"], job["done"], (await read_failures(dashboard, "/failures", place="parked"))["count"]) == (
        "done",
        3,
        2,
    )


async def test_the_body_of_another_applications_row_is_hidden_because_it_may_be_sensitive(
    shop: Shop, dashboard: httpx.AsyncClient, tmp_path: Path
) -> None:
    other = Shop(tmp_path, "cards", sensitive=True)
    async with other.app:
        await park(other.app, other.orders, 1)

    (seen,) = (await dashboard.get("/message?id=row-1")).json()["sightings"]

    assert (
        seen["message"]["body_text"],
        (await read_failures(dashboard, "/messages", place="parked", q="note"))["count"],
    ) == (
        None,
        0,
    )


async def test_a_sum_that_lacks_a_tenant_is_not_shown(tmp_path: Path) -> None:
    tenants = [Tenant("north", database=f"postgresql://{CLOSED_ADDRESS}/north")]
    app = Reliamq(Settings(broker=f"embedded:///{tmp_path}/broker.db"), tenants=lambda: tenants)
    app.topic("orders", Order, groups=["billing"])

    async with operator_client(app) as dashboard:
        seen = await poll_page(dashboard, "/", lambda page: "tenant 'north'" in "".join(page["troubles"]))

    assert seen["outbox"] is None


def test_an_unknown_dead_letter_count_is_not_treated_as_zero() -> None:
    rows = [
        GroupRow("a", "b", GroupStatus("a", "b", 2, None, 0, dead, ()), None, None, True, False) for dead in (1, None)
    ]

    sums = Sample.of(rows, None)

    assert (sums.unfinished, sums.dead_letters) == (4, None)


@pytest.mark.full
@pytest.mark.parametrize("count", [0, 7])
async def test_an_estimate_of_dead_letters_is_marked_and_links_to_them(
    count: int, shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    """S4"""

    async def estimate() -> list[GroupStatus]:
        return [GroupStatus("orders", "billing", 0, None, 0, count, (), frozenset({"dead_letters"}))]

    monkeypatch.setattr("reliamq.ui.overview.open_group_reader", lambda *_: nullcontext(estimate))
    async with operator_client(shop.app) as dashboard:
        overview = await dashboard.get("/", headers=HTML)

    assert re.search(f'data-label="Dead letters">\\s*<a [^>]*href="[^"]*failures[^"]*">≈ {count}</a>', overview.text)


async def test_requests_time_out_on_an_unresponsive_database(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(background, "TIMEOUT_SECONDS", 0.2)
    monkeypatch.setattr(background, "GRACE_SECONDS", 0.1)
    with socket.create_server(("127.0.0.1", 0)) as silent, anyio.fail_after(TIMEOUT_SECONDS):
        database = f"postgresql://127.0.0.1:{silent.getsockname()[1]}/shop"
        app = Reliamq(Settings(broker=f"embedded:///{tmp_path}/broker.db", database=database))
        async with operator_client(app) as dashboard:
            message = await dashboard.get("/message?id=1")
            counting = await dashboard.post("/jobs?place=parked", json=DROP)

    assert "The outbox cannot be read" in message.text
    assert (counting.status_code, "no response within 0.2 s" in counting.text) == (503, True)


async def test_closing_the_dashboard_while_it_connects_leaks_no_task_or_connection(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(background, "GRACE_SECONDS", 60)
    connecting = asyncio.Event()
    attempts = []
    connections = []

    def begin(*_: object) -> None:
        attempts.append(connecting.set())

    def end(*_: object) -> None:
        connections.append(None)

    tasks = asyncio.all_tasks()
    event.listen(Engine, "do_connect", begin)
    event.listen(Engine, "engine_connect", end)
    try:
        async with aclosing(Page(shop.app, LOGINS)) as page, client_of(page, auth=("ada", PASSWORD)) as dashboard:
            await dashboard.get("/jobs")
            await connecting.wait()
    finally:
        event.remove(Engine, "do_connect", begin)
        event.remove(Engine, "engine_connect", end)

    assert (len(connections) >= len(attempts), asyncio.all_tasks() - tasks) == (True, set())


@pytest.mark.full
async def test_ctrl_c_in_the_middle_of_a_replay_ends_it_and_loses_nothing(shop: Shop, tmp_path: Path) -> None:
    write_shop(tmp_path, "orders", str(shop.app.settings.broker))
    await shop.add_dead_letters(
        [shop.dead_letter(100 * number) for number in range(3000)]
    )  # with one key, they go one by one

    with served(tmp_path) as page:
        options = {"auth": page.login, "headers": {"accept": "application/json"}, "timeout": 60, "trust_env": False}
        async with httpx.AsyncClient(base_url=page.url, **options) as dashboard:
            await wait_for_job(dashboard, await start_job(dashboard, action="replay", scope="all"), or_done=1)
        page.process.send_signal(SIGINT)
        assert page.process.wait() == 0

    (group,) = (await shop.app.status()).groups
    log = page.log.read_text()
    assert (group.unfinished + group.dead_letters >= 3000, 'of "ada" is' in log, "Traceback" in log) == (
        True,
        True,
        False,
    )


ORDERS_MODULE = """
from pydantic import BaseModel
from reliamq import Reliamq

class OrderPlaced(BaseModel):
    account: str

app = Reliamq()
orders = app.topic("orders", OrderPlaced, groups=["accounting"])
"""

VISIT = """
import anyio, httpx
from operating import page, site

async def visit():
    async with httpx.AsyncClient(transport=httpx.ASGITransport(site)) as client:
        print((await client.get("http://127.0.0.1/operations/")).text)
    await page.aclose()

anyio.run(visit)
"""


@pytest.mark.full
def test_the_program_of_the_manual_serves_the_dashboard_below_its_path(tmp_path: Path) -> None:
    (tmp_path / "orders.py").write_text(ORDERS_MODULE)
    (tmp_path / "operating.py").write_text(titled("operations/dashboard.md", "operating.py"))

    assert "<code>accounting</code>" in python(tmp_path, "-c", VISIT, RELIAMQ_BROKER="embedded:///broker.db")
