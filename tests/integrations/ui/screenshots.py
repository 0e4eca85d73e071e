"""Takes pictures of every page, light and dark, wide and narrow.

Run `python -m tests.integrations.ui.screenshots FOLDER`. It takes about three minutes.

The manual has some of them, in `docs/pictures`. The orders and their failures are made up.
"""

from __future__ import annotations

import math
import sys
from datetime import timedelta
from itertools import product
from pathlib import Path
from tempfile import TemporaryDirectory

import anyio
import uvicorn
from playwright.async_api import Browser, async_playwright
from pydantic import BaseModel
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import Backoff, DeadLetter, Reliamq, Settings, outbox
from reliamq.monitoring import gauges
from reliamq.ui import Page, overview
from reliamq.ui.activity import throughput
from tests.integrations.ui.conftest import CHROMIUM_OPTIONS, LOGINS, PASSWORD, log_in, relaying, tab_of
from tests.support.broker_app import running_worker
from tests.support.installing import system_program
from tests.support.servers.cluster import free_ports

SIZES = {"wide": {"width": 1280, "height": 800}, "narrow": {"width": 380, "height": 760}}
MAX_HEIGHTS = {"overview": 1100, "retries": 516}
SECONDS = 90
VAT = {"de": 19}
PAGES = {
    "overview": "",
    "topics": "topics",
    "topic": "topic?topic=orders",
    "group": "group?topic=orders&group=shipping",
    "retries": "retries?topic=orders&group=mail",
    "delayed": "delayed",
    "schedules": "schedules",
    "search": "search?q=4727",
    "timeline": "message?id=order-4727",
    "failures": "failures",
}


class OrderPlaced(BaseModel):
    number: int
    country: str
    lines: list[dict[str, str | int]]


class InvoiceIssued(BaseModel):
    order: int


class ReminderDue(BaseModel):
    order: int


def make_app(folder: str) -> Reliamq:
    settings = Settings(
        broker=f"embedded:///{folder}/broker.db",
        database=f"sqlite:///{folder}/shop.db",
        outbox={"keep": "1d"},
        history={"keep": "1d"},
        reconcile={"every": "5s"},
    )
    app = Reliamq(settings)
    orders = app.topic("orders", OrderPlaced, key=lambda order: order.number)
    invoices = app.topic("invoices", InvoiceIssued, key=lambda invoice: invoice.order)
    reminders = app.topic("reminders", ReminderDue, key=lambda reminder: reminder.order, groups=["dunning"])

    async def bill(order: OrderPlaced, session: AsyncSession) -> None:
        if order.number % 97 == 0:
            raise DeadLetter("the account is closed")
        order.lines[0]["vat"] = VAT[order.country]
        outbox.add(session, invoices, InvoiceIssued(order=order.number))

    async def ship(order: OrderPlaced) -> None:
        await anyio.sleep(0.4)

    async def mail(order: OrderPlaced) -> None:
        if order.number % 29 == 0:
            raise ConnectionError("the mail server has closed the connection")

    async def book(invoice: InvoiceIssued, session: AsyncSession) -> None:
        outbox.add(session, reminders, ReminderDue(order=invoice.order), delay=timedelta(days=14))

    async def report() -> None:
        pass

    twice = Backoff(attempts=2, first=timedelta(seconds=1))
    slowly = Backoff(first=timedelta(minutes=1))
    for topic, group, handler, effects in (
        (orders, "billing", bill, "transaction"),
        (orders, "shipping", ship, "repeatable"),
        (orders, "mail", mail, "repeatable"),
        (invoices, "ledger", book, "transaction"),
    ):
        handler.__module__ = "shop"
        handler.__qualname__ = handler.__name__
        retry = slowly if handler is mail else twice
        app.handler(topic, group=group, effects=effects, retry=retry, concurrency=2)(handler)
    app.every("0 3 * * *", zone="Europe/Berlin", name="report")(report)
    return app


async def fill(app: Reliamq) -> None:
    lines = [{"article": "kettle", "pieces": 1}, {"article": "cup", "pieces": 4}]
    number = 4700
    for second in range(SECONDS):
        async with app.transaction() as session:
            for _ in range(round(5 + 4 * math.sin(second / 10))):
                number += 1
                order = OrderPlaced(number=number, country="de" if number % 11 else "fr", lines=lines)
                outbox.add(session, app.topics["orders"], order, id=f"order-{number}")
        await anyio.sleep(1)
    await app.pause("mail", by="ada")


async def photograph(browser: Browser, url: str, folder: Path, scheme: str, size: str) -> None:
    async with tab_of(browser, color_scheme=scheme, viewport=SIZES[size]) as tab:

        async def take(name: str) -> None:
            await tab.wait_for_load_state()
            await tab.locator("#live[data-every='1']").wait_for(state="detached")
            page = await tab.locator("body").bounding_box()
            if size == "wide":
                page["height"] = min(page["height"], MAX_HEIGHTS.get(name, 1000))
            await tab.screenshot(path=folder / f"{name}-{scheme}-{size}.png", full_page=True, clip=page)

        await tab.goto(url)
        await take("login")
        await log_in(tab, url, ("ada", PASSWORD))
        for name, path in PAGES.items():
            await tab.goto(url + path)
            await take(name)

        for name in ("messages", "message"):
            await tab.locator("tbody a").first.click()
            await take(name)
        for name in ("count", "job"):
            await tab.locator("button.main").first.click()
            await take(name)


async def main(pictures: Path) -> None:
    overview.SAMPLE_SECONDS = 2
    gauges.POLL_INTERVAL_SECONDS = 2
    throughput.INTERVALS = SECONDS // throughput.INTERVAL_SECONDS
    (port,) = free_ports(1, range(12_000, 13_000))

    with TemporaryDirectory() as folder:
        app = make_app(folder)
        async with app, running_worker(app), relaying(app), anyio.create_task_group() as tasks:
            server = uvicorn.Server(uvicorn.Config(Page(app, LOGINS), port=port, log_level="error"))
            tasks.start_soon(server.serve)
            await fill(app)
            async with async_playwright() as driver:
                browser = await driver.chromium.launch(
                    executable_path=system_program("chromium", "chromium"), args=CHROMIUM_OPTIONS
                )
                for size, scheme in product(SIZES, ("light", "dark")):
                    await photograph(browser, f"http://127.0.0.1:{port}/", pictures, scheme, size)
                await browser.close()
            server.should_exit = True


if __name__ == "__main__":
    anyio.run(main, Path(sys.argv[1]))
