"""Takes pictures of every page, light and dark, wide and narrow.

Run ``python -m tests.integrations.ui.screenshots FOLDER``.

The manual has two of them, in ``docs/pictures``.  The orders and their failures are made up.
"""

from __future__ import annotations

import random
import sys
from itertools import product
from pathlib import Path
from tempfile import TemporaryDirectory

import anyio
import uvicorn
from playwright.async_api import Browser, async_playwright
from pydantic import BaseModel

from reliamq import Backoff, DeadLetter, Reliamq, Settings
from reliamq.monitoring import gauges
from reliamq.ui import Page, overview
from tests.integrations.ui.conftest import LOGINS, PASSWORD, QUIET, tab_of
from tests.support.broker_app import working
from tests.support.servers.cluster import free_ports
from tests.support.servers.installing import program

SIZES = {"wide": {"width": 1180, "height": 720}, "narrow": {"width": 380, "height": 760}}
VAT = {"de": 19}


class Order(BaseModel):
    number: int
    country: str
    lines: list[dict[str, str | int]]


def make_app(folder: str) -> Reliamq:
    app = Reliamq(Settings(broker=f"embedded:///{folder}/broker.db", database=f"sqlite:///{folder}/shop.db"))
    orders = app.topic("orders", Order, key=lambda order: f"account-{order.number % 90}")
    once = Backoff(attempts=1)

    async def bill(order: Order) -> None:
        if order.number % 97 == 0:
            raise DeadLetter("the account is closed")
        order.lines[0]["vat"] = VAT[order.country]

    async def ship(order: Order) -> None:
        await anyio.sleep(0.06)

    async def mail(order: Order) -> None:
        if order.number % 29 == 0:
            raise ConnectionError("the mail server has closed the connection")

    for group, handler in (("billing", bill), ("shipping", ship), ("mail", mail)):
        handler.__module__, handler.__qualname__ = "shop", handler.__name__
        app.handler(orders, group=group, effects="repeatable", retry=once, concurrency=2)(handler)
    return app


async def fill(app: Reliamq) -> None:
    lots, orders = random.Random(1), app.topics["orders"]
    for number in range(900):
        lines = [{"article": "kettle", "pieces": 1}, {"article": "cup", "pieces": 4}]
        await orders.publish(Order(number=number, country=lots.choice(["de", "fr"]), lines=lines))
        await anyio.sleep(0.02 if number // 150 % 2 else 0)
    await app.pause("mail", by="ada")


async def photograph(browser: Browser, url: str, folder: Path, scheme: str, size: str) -> None:
    async with tab_of(browser, ("ada", PASSWORD), color_scheme=scheme, viewport=SIZES[size]) as tab:

        async def take(name: str) -> None:
            await tab.wait_for_load_state()
            await tab.screenshot(path=folder / f"{name}-{scheme}-{size}.png")

        await tab.goto(url)
        await take("overview")
        for name, link in (("failures", "nav a >> nth=1"), ("messages", "tbody a"), ("message", "tbody a")):
            await tab.locator(link).first.click()
            await take(name)
        for name in ("count", "job"):
            await tab.locator("button.main").first.click()
            await take(name)


async def main(pictures: Path) -> None:
    overview.SAMPLE_SECONDS = gauges.POLL_INTERVAL_SECONDS = 0.5  # so that the curves have a shape soon
    (port,) = free_ports(1, range(12_000, 13_000))
    with TemporaryDirectory() as folder:
        async with (app := make_app(folder)), working(app), anyio.create_task_group() as tasks:
            server = uvicorn.Server(uvicorn.Config(Page(app, LOGINS), port=port, log_level="error"))
            tasks.start_soon(server.serve)
            await fill(app)
            await anyio.sleep(10)
            async with async_playwright() as driver:
                browser = await driver.chromium.launch(executable_path=program("chromium", "chromium"), args=QUIET)
                for scheme, size in product(("light", "dark"), SIZES):
                    await photograph(browser, f"http://127.0.0.1:{port}/", pictures, scheme, size)
                await browser.close()
            server.should_exit = True


if __name__ == "__main__":
    anyio.run(main, Path(sys.argv[1]))
