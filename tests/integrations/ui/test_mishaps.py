"""The page while things change beside it, do not answer, or end."""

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
from tests.integrations.ui.conftest import LOGINS, PASSWORD, Order, Shop, client_of, ended, operating, read, start
from tests.integrations.ui.served import served, write_shop
from tests.integrations.ui.test_page import HTML, park
from tests.support.docs import python, titled
from tests.support.servers.closed_port import CLOSED_ADDRESS

pytestmark = pytest.mark.anyio
DROP = {"action": "drop", "scope": "all"}


async def test_a_job_that_finds_more_than_was_counted_changes_nothing(shop: Shop, ada: httpx.AsyncClient) -> None:
    await shop.bury([shop.letter(2)])
    form = (await ada.post("/jobs", json=DROP, headers=HTML)).text.partition('<form method="post" action="')[2]
    await shop.bury([shop.letter(1)])  # its worker's clock is behind

    job = await ended(ada, (await ada.post(form.partition('"')[0].replace("&amp;", "&"))).json())

    assert (job["state"], "count again" in job["trouble"], len(await shop.dead())) == ("failed", True, 2)


async def test_what_fails_while_the_messages_are_read_is_not_counted(shop: Shop, ada: httpx.AsyncClient) -> None:
    """Others that fail meanwhile may be in a part that has been read already, and the job would take them too."""
    await shop.bury([shop.letter(1), shop.letter(2, died_at=datetime(2100, 1, 1, tzinfo=UTC))])

    await ended(ada, await start(ada, **DROP))

    assert await shop.dead() == ["order-2"]


async def test_a_message_that_failed_after_the_list_was_read_can_be_dropped_from_its_page(
    shop: Shop, ada: httpx.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scans, "MIN_TTL_SECONDS", 300)
    await read(ada, "/failures")
    await shop.bury([shop.letter(1)])
    (seen,) = (await ada.get("/message?id=order-1")).json()["sightings"]

    counted = await ada.post("/jobs", json={"action": "drop", "scope": "only", "only": [seen["ref"]]})

    assert counted.json()["count"] == 1


async def test_parked_rows_beyond_those_that_are_read_are_mentioned_and_never_dropped(
    shop: Shop, ada: httpx.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(failed_messages, "MAX_PARKED_ROWS", 3)
    monkeypatch.setattr(jobs, "BATCH_BYTES", 1)
    async with shop.app:
        await park(shop.app, shop.orders, *range(5))
    await read(ada, "/failures", place="parked")
    assert "so there may be more" in (await ada.get("/failures?place=parked", headers=HTML)).text

    job = await ended(ada, await start(ada, place="parked", **DROP))

    assert (job["state"], job["done"], (await read(ada, "/failures", place="parked"))["count"]) == ("done", 3, 2)


async def test_the_body_of_another_applications_row_is_hidden_because_it_may_be_sensitive(
    shop: Shop, ada: httpx.AsyncClient, tmp_path: Path
) -> None:
    other = Shop(tmp_path, "cards", sensitive=True)
    async with other.app:
        await park(other.app, other.orders, 1)

    (seen,) = (await ada.get("/message?id=row-1")).json()["sightings"]

    assert (seen["message"]["body_text"], (await read(ada, "/messages", place="parked", q="note"))["count"]) == (
        None,
        0,
    )


async def test_a_sum_that_lacks_a_tenant_is_not_shown(tmp_path: Path) -> None:
    tenants = [Tenant("north", database=f"postgresql://{CLOSED_ADDRESS}/north")]
    app = Reliamq(Settings(broker=f"embedded:///{tmp_path}/broker.db"), tenants=lambda: tenants)
    app.topic("orders", Order, groups=["billing"])

    async with operating(app) as ada:
        with anyio.fail_after(60):
            while "tenant 'north'" not in "".join((seen := (await ada.get("/")).json())["troubles"]):
                await anyio.sleep(0.05)

    assert seen["outbox"] is None


def test_dead_letters_that_a_broker_does_not_let_us_count_are_not_taken_for_zero() -> None:
    rows = [
        GroupRow("a", "b", GroupStatus("a", "b", 2, None, 0, dead, ()), None, None, True, False) for dead in (1, None)
    ]

    sums = Sample.of(rows, None)

    assert (sums.unfinished, sums.dead_letters) == (4, None)


@pytest.mark.parametrize("count", [0, 7])
async def test_an_estimate_of_dead_letters_is_marked_and_links_to_them(
    count: int, shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    """S4"""

    async def estimate() -> list[GroupStatus]:
        return [GroupStatus("orders", "billing", 0, None, 0, count, (), frozenset({"dead_letters"}))]

    monkeypatch.setattr("reliamq.ui.overview.open_group_reader", lambda *_: nullcontext(estimate))
    async with operating(shop.app) as ada:
        overview = await ada.get("/", headers=HTML)

    assert re.search(f'data-label="Dead letters">\\s*<a [^>]*href="[^"]*failures[^"]*">≈ {count}</a>', overview.text)


async def test_a_silent_database_lets_no_request_hang(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(background, "TIMEOUT_SECONDS", 0.2)
    monkeypatch.setattr(background, "GRACE_SECONDS", 0.1)
    with socket.create_server(("127.0.0.1", 0)) as silent, anyio.fail_after(30):
        database = f"postgresql://127.0.0.1:{silent.getsockname()[1]}/shop"
        app = Reliamq(Settings(broker=f"embedded:///{tmp_path}/broker.db", database=database))
        async with operating(app) as ada:
            message, counting = await ada.get("/message?id=1"), await ada.post("/jobs?place=parked", json=DROP)

    assert "The outbox cannot be read" in message.text
    assert (counting.status_code, "no response within 0.2 s" in counting.text) == (503, True)


async def test_a_page_that_is_closed_while_it_connects_leaves_no_task_and_no_connection(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(background, "GRACE_SECONDS", 60)
    connecting, begun, made = asyncio.Event(), [], []

    def begin(*_: object) -> None:
        begun.append(connecting.set())

    def end(*_: object) -> None:
        made.append(None)

    tasks = asyncio.all_tasks()
    event.listen(Engine, "do_connect", begin)
    event.listen(Engine, "engine_connect", end)
    try:
        async with aclosing(Page(shop.app, LOGINS)) as page, client_of(page, auth=("ada", PASSWORD)) as ada:
            await ada.get("/jobs")
            await connecting.wait()
    finally:
        event.remove(Engine, "do_connect", begin)
        event.remove(Engine, "engine_connect", end)

    assert (len(made) >= len(begun), asyncio.all_tasks() - tasks) == (True, set())


async def test_ctrl_c_in_the_middle_of_a_replay_ends_it_and_loses_nothing(shop: Shop, tmp_path: Path) -> None:
    write_shop(tmp_path, "orders", str(shop.app.settings.broker))
    await shop.bury([shop.letter(100 * number) for number in range(3000)])  # with one key, they go one by one

    with served(tmp_path) as page:
        options = {"auth": page.login, "headers": {"accept": "application/json"}, "timeout": 60, "trust_env": False}
        async with httpx.AsyncClient(base_url=page.url, **options) as ada:
            await ended(ada, await start(ada, action="replay", scope="all"), or_done=1)
        page.process.send_signal(SIGINT)
        assert page.process.wait() == 0

    (group,), log = (await shop.app.status()).groups, page.log.read_text()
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


def test_the_program_of_the_manual_serves_the_page_below_its_path(tmp_path: Path) -> None:
    (tmp_path / "orders.py").write_text(ORDERS_MODULE)
    (tmp_path / "operating.py").write_text(titled("operations/dashboard.md", "operating.py"))

    assert "<code>accounting</code>" in python(tmp_path, "-c", VISIT, RELIAMQ_BROKER="embedded:///broker.db")
