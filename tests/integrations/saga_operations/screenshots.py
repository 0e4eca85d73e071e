"""Takes pictures of the dashboard's pages of sagas, with made-up orders. `docs/pictures/saga.png` is one of them.

Run `python -m tests.integrations.saga_operations.screenshots FOLDER`.
"""

from __future__ import annotations

import sys
from datetime import timedelta
from pathlib import Path
from tempfile import TemporaryDirectory

import anyio
import uvicorn
from playwright.async_api import async_playwright
from pydantic import BaseModel

from reliamq import Reliamq, Saga, SagaContext, Settings, outbox
from reliamq.ui import Page
from tests.integrations.saga_operations.shop import Charge, OrderPlaced, Paid, PaymentOverdue
from tests.integrations.ui.conftest import CHROMIUM_OPTIONS, LOGINS, PASSWORD, log_in, relaying, tab_of
from tests.support.broker_app import running_worker
from tests.support.installing import system_program
from tests.support.servers.cluster import free_ports

INSTANCE = "saga-instance?saga=checkout&id=4711"
PAGES = {"sagas": "sagas", "instances": "saga?saga=checkout", "search": "search?q=4711", "saga": INSTANCE}


class Ship(BaseModel):
    order: str


class ShipmentOverdue(BaseModel):
    pass


class Checkout(BaseModel):
    order: str
    cents: int
    articles: list[str]
    charge: str | None = None


def make_app(folder: str) -> Reliamq:
    urls = {"broker": f"embedded:///{folder}/broker.db", "database": f"sqlite:///{folder}/shop.db"}
    app = Reliamq(Settings(**urls, outbox={"keep": "1d"}))
    orders = app.topic("orders", OrderPlaced, key=lambda order: order.order)
    payments = app.topic("payments", Paid, key=lambda payment: payment.order)
    charges = app.topic("charges", Charge, groups=["payments"])
    shipments = app.topic("shipments", Ship, groups=["warehouse"])

    def place(order: OrderPlaced, saga: SagaContext) -> Checkout:
        saga.send(charges, Charge(order=order.order))
        saga.set_timeout(PaymentOverdue(), timedelta(minutes=15))
        return Checkout(order=order.order, cents=order.cents, articles=["kettle", "cup"])

    def paid(payment: Paid, state: Checkout, saga: SagaContext) -> None:
        state.charge = payment.charge
        saga.send(shipments, Ship(order=state.order))
        saga.cancel_timeout(PaymentOverdue)
        saga.set_timeout(ShipmentOverdue(), timedelta(days=3))

    def overdue(timeout: PaymentOverdue | ShipmentOverdue, state: Checkout, saga: SagaContext) -> None:
        saga.complete()

    for function in (place, paid, overdue):
        function.__module__ = "shop"
        function.__qualname__ = function.__name__

    checkout = Saga("checkout", Checkout)
    checkout.start(orders, id=lambda order: order.order)(place)
    checkout.on(payments, id=lambda payment: payment.order)(paid)
    checkout.timeout(overdue)
    app.include_saga(checkout)
    return app


async def fill(app: Reliamq) -> None:
    orders = [("orders", OrderPlaced(order=str(number))) for number in range(4711, 4717)]
    for topic, model in (*orders, ("payments", Paid(order="4711", charge="ch_3Nq8Lx"))):
        async with app.transaction() as session:
            outbox.add(session, app.topics[topic], model)
        await anyio.sleep(0.5)


async def main(pictures: Path) -> None:
    (port,) = free_ports(1, range(12_000, 13_000))
    url = f"http://127.0.0.1:{port}/"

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
                async with tab_of(browser, viewport={"width": 1280, "height": 690}) as tab:
                    await log_in(tab, url, ("ada", PASSWORD))
                    for name, path in PAGES.items():
                        await tab.goto(url + path)
                        await tab.screenshot(path=pictures / f"{name}.png")

                    await tab.set_viewport_size({"width": 380, "height": 760})
                    await tab.screenshot(path=pictures / "saga-narrow.png", full_page=True)
                await browser.close()
            server.should_exit = True


if __name__ == "__main__":
    anyio.run(main, Path(sys.argv[1]))
