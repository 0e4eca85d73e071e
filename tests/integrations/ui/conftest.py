"""An application with failures, an in-process dashboard, and a browser."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Sequence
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
from tests.support.tiers import full
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually

PASSWORD = "an operator's password"  # noqa: S105
READER_PASSWORD = "a reader's password"  # noqa: S105
LOGINS = UiSettings(password=PASSWORD, reader_password=READER_PASSWORD, token="t" * 12, reader_token="r" * 12)
STALL_SECONDS = 200
CHROMIUM_OPTIONS = ["--disable-quic", "--disable-background-networking", "--disable-component-update", "--disable-sync"]


class Order(BaseModel):
    number: int
    account: str = "ada"
    note: str = ""


class Shop:
    """An application whose handler appends each order number to `handled`."""

    def __init__(self, folder: Path, topic: str = "orders", broker: str | None = None, **options: object) -> None:
        urls = {"broker": broker or f"embedded:///{folder}/broker.db", "database": f"sqlite:///{folder}/shop.db"}
        self.app = Reliamq(Settings(**urls))
        self.handled = []
        self.orders = self.app.topic(topic, Order, key=lambda order: order.account, **options)

        @self.app.handler(self.orders, group="billing", effects="repeatable")
        async def bill(order: Order) -> None:
            self.handled.append(order.number)

    def dead_letter(self, number: int, reason: str = "KeyError: 'vat'", **fields: object) -> DeadLetterRecord:
        """Return a dead letter. A higher number gives a later failure time."""
        message = self.orders.message(Order(number=number, account=f"account-{number % 100}"), id=f"order-{number}")
        died_at = datetime(2026, 1, 1, tzinfo=UTC) + timedelta(seconds=number)
        trace = f'Traceback (most recent call last):\n  File "shop.py", line 9, in bill\n{reason}\n'
        return replace(DeadLetterRecord(message, "billing", "shop.bill", reason, trace, 3, died_at, "1"), **fields)

    async def add_dead_letters(self, records: Sequence[DeadLetterRecord]) -> None:
        await self.app.declare()
        async with self.app.backend.dead_letters() as store:
            for offset in range(0, len(records), 1000):
                outcomes = await store.add(records[offset : offset + 1000], deadline=anyio.current_time() + 60)
                assert all(isinstance(outcome, Confirmation) for outcome in outcomes)

    async def dead_letter_ids(self) -> list[str]:
        async with self.app.dead_letters() as queue, aclosing(queue.scan(topic=self.orders.name)) as pages:
            return sorted([record.message.id async for page in pages for record in page])


@pytest.fixture(autouse=True)
def _complete_first_results(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the first request wait for its data. On a busy machine, it would otherwise return a partial page."""
    monkeypatch.setattr("reliamq.ui.overview.FIRST_RESULT_WAIT_SECONDS", TIMEOUT_SECONDS)
    monkeypatch.setattr("reliamq.ui.activity.cache.WAIT_SECONDS", TIMEOUT_SECONDS)


@pytest.fixture
async def shop(tmp_path: Path) -> Shop:
    shop = Shop(tmp_path)
    await shop.app.create_tables()
    await shop.app.declare()
    return shop


@pytest.fixture(params=["sqlite", *full("psycopg", "asyncpg"), databases.MYSQL])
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
    """Return a client that accepts JSON. The dashboard sees `address` as its IP address."""
    options = {"base_url": "http://127.0.0.1:8400", "headers": {"accept": "application/json"}, **options}
    return httpx.AsyncClient(transport=httpx.ASGITransport(asgi, client=(address, 1)), **options)


@asynccontextmanager
async def operator_client(app: Reliamq, settings: UiSettings = LOGINS) -> AsyncIterator[httpx.AsyncClient]:
    async with aclosing(Page(app, settings)) as page, client_of(page, auth=("ada", PASSWORD)) as client:
        yield client


@pytest.fixture
async def dashboard(shop: Shop) -> AsyncIterator[httpx.AsyncClient]:
    async with operator_client(shop.app) as client:
        yield client


async def poll_page(
    client: httpx.AsyncClient, path: str, condition: Callable[[dict], object], **parameters: object
) -> dict:
    """Request a page until its JSON meets a condition, and return that JSON."""

    async def fetch() -> dict | None:
        page = (await client.get(path, params=parameters)).raise_for_status().json()
        return page if condition(page) else None

    return await eventually(fetch)


async def read_failures(client: httpx.AsyncClient, path: str, **parameters: object) -> dict:
    """Return a list of failures after its scan is complete."""

    def is_complete(page: dict) -> bool:
        assert page["reading"]["is_complete"] or not page["reading"]["trouble"]
        return page["reading"]["is_complete"]

    return await poll_page(client, path, is_complete, **parameters)


async def start_job(client: httpx.AsyncClient, **order: object) -> dict:
    """Count the affected messages, and start the job."""
    counted = (await client.post("/jobs", json=order)).raise_for_status().json()
    order |= {"until": counted["until"], "count": counted["count"]}
    return (await client.post("/jobs", json=order)).raise_for_status().json()


async def wait_for_job(client: httpx.AsyncClient, job: dict, *, or_done: float = inf) -> dict:
    """Return a job when it has ended or processed `or_done` messages. Fail if it stalls for `STALL_SECONDS`."""

    async def progress() -> dict | None:
        current = (await client.get("/job", params={"id": job["id"]})).json()
        return current if any(current[field] != job[field] for field in ("state", "done", "total")) else None

    while job["state"] not in ("done", "cancelled", "failed") and job["done"] < or_done:
        job = await eventually(progress, STALL_SECONDS, describe=job.copy)
    return job


@pytest.fixture
async def browser() -> AsyncIterator[async_api.Browser]:
    async with async_api.async_playwright() as driver:
        browser = await driver.chromium.launch(
            executable_path=system_program("chromium", "chromium"), args=CHROMIUM_OPTIONS
        )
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
    """Yield a tab. Fail after a script error, a Content Security Policy violation, or a request to another host."""
    context = await browser.new_context(**options)
    problems = []
    context.set_default_timeout(TIMEOUT_SECONDS * 1000)
    tab = await context.new_page()
    tab.on("pageerror", problems.append)
    tab.on("dialog", problems.append)
    tab.on("console", lambda line: "Content Security Policy" in line.text and problems.append(line.text))
    tab.on("request", lambda request: request.url.startswith("http://127.0.0.1:") or problems.append(request.url))
    yield tab
    await context.close()
    assert problems == []
