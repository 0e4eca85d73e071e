"""An application with failures, its page in this process, and a browser."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import aclosing, asynccontextmanager
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from math import inf
from pathlib import Path

import anyio
import httpx
import pytest
from playwright import async_api
from pydantic import BaseModel

from reliamq import Reliamq, Settings
from reliamq.settings import UiSettings
from reliamq.spi import Confirmation, DeadLetterRecord
from reliamq.ui import Page
from tests.support import databases
from tests.support.installing import system_program

PASSWORD, READER = "an operator's password", "a reader's password"
LOGINS = UiSettings(password=PASSWORD, reader_password=READER, token="t" * 12, reader_token="r" * 12)
STALL_SECONDS = 200
QUIET = ["--disable-quic", "--disable-background-networking", "--disable-component-update", "--disable-sync"]


class Order(BaseModel):
    number: int
    account: str = "ada"
    note: str = ""


class Shop:
    """handled: the numbers that its handler has got."""

    def __init__(self, folder: Path, topic: str = "orders", broker: str | None = None, **options: object) -> None:
        urls = {"broker": broker or f"embedded:///{folder}/broker.db", "database": f"sqlite:///{folder}/shop.db"}
        self.app, self.handled = Reliamq(Settings(**urls)), []
        self.orders = self.app.topic(topic, Order, key=lambda order: order.account, **options)

        @self.app.handler(self.orders, group="billing", effects="repeatable")
        async def bill(order: Order) -> None:
            self.handled.append(order.number)

    def letter(self, number: int, reason: str = "KeyError: 'vat'", **fields: object) -> DeadLetterRecord:
        """A dead letter.  Those with higher numbers have died later."""
        message = self.orders.message(Order(number=number, account=f"account-{number % 100}"), id=f"order-{number}")
        died_at = datetime(2026, 1, 1, tzinfo=UTC) + timedelta(seconds=number)
        trace = f'Traceback (most recent call last):\n  File "shop.py", line 9, in bill\n{reason}\n'
        return replace(DeadLetterRecord(message, "billing", "shop.bill", reason, trace, 3, died_at, "1"), **fields)

    async def bury(self, records: Sequence[DeadLetterRecord]) -> None:
        await self.app.declare()
        async with self.app.backend.dead_letters() as store:
            for start in range(0, len(records), 1000):
                outcomes = await store.add(records[start : start + 1000], deadline=anyio.current_time() + 60)
                assert all(isinstance(one, Confirmation) for one in outcomes)

    async def dead(self) -> list[str]:
        async with self.app.dead_letters() as desk, aclosing(desk.scan(topic=self.orders.name)) as pages:
            return sorted([one.message.id async for page in pages for one in page])


@pytest.fixture
async def shop(tmp_path: Path) -> Shop:
    shop = Shop(tmp_path)
    await shop.app.create_tables()
    await shop.app.declare()
    return shop


@pytest.fixture(params=databases.DRIVERS)
def database_url(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    return databases.database_url(request, request.param, tmp_path)


@asynccontextmanager
async def relaying(app: Reliamq) -> AsyncIterator[None]:
    stop = anyio.Event()
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(app.run_relay, stop)
        yield
        stop.set()


def client_of(asgi: object, *, address: str = "127.0.0.1", **options: object) -> httpx.AsyncClient:
    """A client that asks for JSON.  address: where it seems to be."""
    options = {"base_url": "http://127.0.0.1:8400", "headers": {"accept": "application/json"}, **options}
    return httpx.AsyncClient(transport=httpx.ASGITransport(asgi, client=(address, 1)), **options)


@asynccontextmanager
async def operating(app: Reliamq, settings: UiSettings = LOGINS) -> AsyncIterator[httpx.AsyncClient]:
    async with aclosing(Page(app, settings)) as page, client_of(page, auth=("ada", PASSWORD)) as client:
        yield client


@pytest.fixture
async def ada(shop: Shop) -> AsyncIterator[httpx.AsyncClient]:
    async with operating(shop.app) as client:
        yield client


async def read(client: httpx.AsyncClient, path: str, **parameters: object) -> dict:
    """A list of failures, as soon as it is complete."""
    with anyio.fail_after(100):
        while not (answer := (await client.get(path, params=parameters)).json())["reading"]["is_complete"]:
            assert not answer["reading"]["trouble"]
            await anyio.sleep(0.05)
    return answer


async def start(client: httpx.AsyncClient, **order: object) -> dict:
    """Count, and start the job."""
    counted = (await client.post("/jobs", json=order)).raise_for_status().json()
    order |= {"until": counted["until"], "count": counted["count"]}
    return (await client.post("/jobs", json=order)).raise_for_status().json()


async def ended(client: httpx.AsyncClient, job: dict, *, or_done: float = inf) -> dict:
    """A job, as soon as it has ended or has done so many. Fails if the job makes no progress for `STALL_SECONDS`."""
    interval = 0.02
    progress_at = anyio.current_time()

    while job["state"] not in ("done", "cancelled", "failed") and job["done"] < or_done:
        assert anyio.current_time() - progress_at < STALL_SECONDS, f"the job has stalled: {job}"
        await anyio.sleep(interval)
        interval = min(interval * 1.1, 0.25)  # each request takes time from the process that runs the job

        previous = job
        job = (await client.get("/job", params={"id": job["id"]})).json()
        if any(job[field] != previous[field] for field in ("state", "done", "total")):
            progress_at = anyio.current_time()

    return job


@pytest.fixture
async def browser() -> AsyncIterator[async_api.Browser]:
    async with async_api.async_playwright() as driver:
        browser = await driver.chromium.launch(executable_path=system_program("chromium", "chromium"), args=QUIET)
        yield browser
        await browser.close()


async def log_in(tab: async_api.Page, url: str, login: tuple[str, str]) -> None:
    """Fill in the login form of the dashboard at `url`, and wait for the overview."""
    await tab.goto(f"{url}login")
    await tab.get_by_label("Name").fill(login[0])
    await tab.get_by_label("Password").fill(login[1])
    await tab.keyboard.press("Enter")
    await tab.wait_for_url(url)


@asynccontextmanager
async def tab_of(browser: async_api.Browser, **options: object) -> AsyncIterator:
    """A tab in which no script fails, nothing is refused by the policy, and nothing is asked of another host."""
    context = await browser.new_context(**options)
    faults = []
    tab = await context.new_page()
    tab.on("pageerror", faults.append)
    tab.on("dialog", faults.append)
    tab.on("console", lambda line: "Content Security Policy" in line.text and faults.append(line.text))
    tab.on("request", lambda request: request.url.startswith("http://127.0.0.1:") or faults.append(request.url))
    yield tab
    await context.close()
    assert faults == []
