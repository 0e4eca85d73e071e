"""The dashboard with 100,000 dead letters, and with a backlog of a million. Times are printed, not asserted."""

from __future__ import annotations

import statistics
import sys
import time
from pathlib import Path

import anyio
import httpx
import psutil
import pytest
from playwright.async_api import Browser, Page

from tests.core.dead_letters.conftest import own_broker as own_broker
from tests.core.dead_letters.test_scale import receive
from tests.integrations.ui.conftest import (
    STALL_SECONDS,
    Order,
    Shop,
    log_in,
    read_failures,
    start_job,
    tab_of,
    wait_for_job,
)
from tests.integrations.ui.served import Served, served, write_shop
from tests.integrations.ui.test_browser import press
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.soak, pytest.mark.timeout(3600)]
COUNT = 100_000


def client_for(page: Served) -> httpx.AsyncClient:
    options = {"headers": {"accept": "application/json"}, "timeout": 200, "trust_env": False}
    return httpx.AsyncClient(base_url=page.url, auth=page.login, **options)


def report(label: str, value: float, unit: str) -> None:
    sys.stdout.write(f"{label}: {value:.2f} {unit}\n")


async def count_on(tab: Page) -> int:
    return int((await tab.locator("#count").inner_text()).replace(",", ""))


async def wait_for_all(tab: Page) -> None:
    """Wait until the page has counted all dead letters. Fail if the scan fails or stalls."""

    async def has_progressed() -> bool:
        assert not await tab.locator("#live [role=alert]").all_inner_texts()
        return await count_on(tab) != count

    while (count := await count_on(tab)) != COUNT:
        await eventually(has_progressed, STALL_SECONDS)


async def test_a_large_scan_is_incremental_and_its_replay_survives_a_closed_tab_a_cancellation_and_a_kill(
    own_broker: str, browser: Browser, tmp_path: Path
) -> None:
    """C5"""
    shop = Shop(tmp_path, broker=own_broker)
    everything = {f"order-{number}" for number in range(COUNT)}
    write_shop(tmp_path, "orders", own_broker)
    await shop.app.create_tables()
    messages = (shop.orders.message(Order(number=n, account=f"a{n % 5000}"), id=f"order-{n}") for n in range(COUNT))
    await shop.add_dead_letters(
        [shop.dead_letter(n, f"Error{n % 4}: no", message=message) for n, message in enumerate(messages)]
    )

    with served(tmp_path) as page:
        async with tab_of(browser) as tab, client_for(page) as client:
            await log_in(tab, page.url, page.login)
            memory = psutil.Process(page.process.pid).memory_info().rss
            started = time.monotonic()
            await tab.goto(f"{page.url}failures")
            first = await count_on(tab)
            report(f"the first {first} in groups", time.monotonic() - started, "s")
            await wait_for_all(tab)
            report("all", time.monotonic() - started, "s")
            report("memory", (psutil.Process(page.process.pid).memory_info().rss - memory) / 1e6, "MB")
            assert (0 < first < COUNT, await tab.locator("tbody tr").count()) == (True, 4)
            await press(tab, "Replay all 100,000…")
            await press(tab, "Replay 100,000")
            await tab.close()
            (job,) = (await client.get("/jobs")).json()["jobs"]
            job = await wait_for_job(client, job, or_done=10_000)
            assert (job["state"], job["total"]) == ("running", COUNT)

            job = await wait_for_job(client, (await client.post("/cancel", json={"id": job["id"]})).json())
            remaining = (await read_failures(client, "/failures"))["count"]
            assert (job["state"], remaining > 0) == ("cancelled", True)
            # RabbitMQ reads all dead letters to remove one, and a cancelled replay allows only a minute for that
            assert remaining < COUNT or "replayed messages are still dead letters: TimeoutError" in page.log.read_text()
            job = await wait_for_job(client, await start_job(client, action="replay", scope="all"), or_done=20_000)
            page.process.kill()
            assert (job["state"], page.process.wait() != 0) == ("running", True)

    dead = await shop.dead_letter_ids()
    await receive(shop.app, everything - set(dead))
    with served(tmp_path) as page:
        async with client_for(page) as client:
            started = time.monotonic()
            job = await wait_for_job(client, await start_job(client, action="replay", scope="all"))
            report(f"counting, finding and replaying the last {len(dead)}", time.monotonic() - started, "s")
    assert (job["state"], job["done"], await shop.dead_letter_ids()) == ("done", len(dead), [])


async def test_the_pages_load_with_a_backlog_of_a_million(shop: Shop, tmp_path: Path) -> None:
    write_shop(tmp_path, "orders", str(shop.app.settings.broker))
    async with shop.app.backend.publisher() as publisher:
        for part in range(200):
            batch = [
                shop.orders.message(Order(number=n, account=f"a{n}")) for n in range(part * 5000, part * 5000 + 5000)
            ]
            await publisher.send(batch, deadline=time.monotonic() + 60)
    await shop.add_dead_letters([shop.dead_letter(number) for number in range(500)])

    with served(tmp_path) as page:
        async with client_for(page) as client:
            for path in ("/", "/failures", "/messages", "/message?id=order-1"):
                times = []
                for _ in range(30):
                    started = time.monotonic()
                    (await client.get(path, headers={"accept": "text/html"})).raise_for_status()
                    times.append(1000 * (time.monotonic() - started))
                    await anyio.sleep(0.4)
                report(f"{path} at most {max(times):.0f} ms, median", statistics.median(times), "ms")
            (row,) = (await client.get("/")).json()["groups"]

    assert row["status"]["unfinished"] == 1_000_000
