"""Handlers get the state of the application whose lifespan runs, also if mounted applications are attached."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
from fastapi import FastAPI
from starlette.datastructures import State
from starlette.middleware import Middleware
from starlette.middleware.gzip import GZipMiddleware
from starlette.routing import Mount

from reliamq import Reliamq
from reliamq.fastapi import attach
from tests.integrations.web.shops import Placed, Shop
from tests.support.local_app import working
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio


@pytest.mark.full
@pytest.mark.parametrize("worker", ["here", "apart"])
@pytest.mark.parametrize("order", ["root first", "root last"])
async def test_attaching_a_mounted_application_keeps_the_lifespan_state(app: Reliamq, worker: str, order: str) -> None:
    @asynccontextmanager
    async def lifespan(api: FastAPI) -> AsyncIterator[dict[str, str]]:
        yield {"currency": "EUR"}

    admin = FastAPI()
    versioned = FastAPI(routes=[Mount("/admin", admin, middleware=[Middleware(GZipMiddleware)])])
    root = FastAPI(lifespan=lifespan)
    for api in (root, admin) if order == "root first" else (admin, root):
        attach(api, app, worker=worker if api is root else None)
    root.mount("/v1", versioned)

    shop = Shop(app, app.topic("orders", Placed), root)
    seen = []

    @app.handler(shop.topic, group="billing", effects="repeatable")
    async def bill(placed: Placed, state: State) -> None:
        seen.append(getattr(state, "currency", None))

    async with shop.served() if worker == "here" else working(app):
        await shop.topic.publish(Placed(number=1))
        await eventually(lambda: bool(seen))

    assert seen == ["EUR"]
