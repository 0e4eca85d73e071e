"""Lifespans that are added after reliamq also provide their state to handlers, and outlast them."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import anyio
import litestar
import pytest
from fastapi import APIRouter, FastAPI
from litestar.plugins import InitPlugin
from starlette.datastructures import State

from reliamq import Reliamq
from reliamq.litestar import ReliamqPlugin
from tests.integrations.web.shops import Placed, Shop, make_shop
from tests.support.local_app import working
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio
ALL_EVENTS = ["begin", "billing in EUR", "billed", "end"]


def extended_shop(framework: str, app: Reliamq, events: list[str]) -> Shop:
    """Return a shop with a backlog, whose lifespan is extended after `attach`: by a router, or else by a wrapper."""
    shop = make_shop(framework, app, worker="here")
    attached = shop.api.router.lifespan_context

    @asynccontextmanager
    async def billing(_: Any) -> AsyncIterator[dict[str, str]]:
        await shop.topic.publish(Placed(number=1))
        events.append("begin")
        yield {"currency": "EUR"}
        events.append("end")

    @asynccontextmanager
    async def wrapper(api: Any) -> AsyncIterator[dict[str, str]]:
        async with attached(api), billing(api) as values:
            yield values

    if framework == "fastapi":
        shop.api.include_router(APIRouter(lifespan=billing))
    else:
        shop.api.router.lifespan_context = wrapper

    @app.handler(shop.topic, group="billing", effects="repeatable")
    async def bill(placed: Placed, state: State) -> None:
        events.append(f"billing in {getattr(state, 'currency', None)}")
        await eventually(lambda: any("it is stopping" in reason for reason in app.health().not_ready))
        events.append("billed")

    return shop


@pytest.mark.full
@pytest.mark.parametrize("framework", ["fastapi", "starlette"])
@pytest.mark.parametrize("process", ["server", "worker"])
async def test_handlers_get_the_state_of_a_lifespan_that_is_added_after_attach(
    framework: str, process: str, app: Reliamq, caplog: pytest.LogCaptureFixture
) -> None:
    events: list[str] = []
    shop = extended_shop(framework, app, events)
    async with shop.served() if process == "server" else working(app):
        await eventually(lambda: len(events) > 1)

    assert events == ALL_EVENTS
    assert [record for record in caplog.records if record.name == "reliamq.web"] == []


async def test_a_lifespan_with_many_routers_can_be_entered_repeatedly_without_a_server(app: Reliamq) -> None:
    events: list[str] = []
    api = extended_shop("fastapi", app, events).api
    for _ in range(200):
        api.include_router(APIRouter())

    for _ in range(2):
        events.clear()
        async with api.router.lifespan_context(api):
            await eventually(lambda: len(events) > 1)
        assert events == ALL_EVENTS


async def test_a_lifespan_that_replaces_the_attached_one_causes_a_warning(
    app: Reliamq, caplog: pytest.LogCaptureFixture
) -> None:
    shop = make_shop("fastapi", app)
    shop.api.router.lifespan_context = FastAPI().router.lifespan_context

    async with shop.served():
        assert "replaced after attach()" in caplog.text


@pytest.mark.usefixtures("virtual_time")
async def test_handlers_wait_for_the_startup_hook_of_a_later_litestar_plugin(app: Reliamq) -> None:
    orders = app.topic("orders", Placed)
    currencies: list[str | None] = []

    async def load_currency() -> None:
        await orders.publish(Placed(number=1))
        await anyio.sleep(5)  # in virtual time, a worker that has started would certainly handle the message
        api.state.currency = "EUR"

    class Billing(InitPlugin):
        def on_app_init(self, app_config: Any) -> Any:
            app_config.on_startup.append(load_currency)
            return app_config

    plugin = ReliamqPlugin(app, worker="here")
    api = litestar.Litestar(plugins=[plugin, Billing()], logging_config=None)
    plugin.share_state(api)

    @app.handler(orders, group="billing", effects="repeatable")
    async def bill(placed: Placed, state: litestar.datastructures.State) -> None:
        currencies.append(state.get("currency"))

    async with api.lifespan():
        await eventually(lambda: currencies)

    assert currencies == ["EUR"]
