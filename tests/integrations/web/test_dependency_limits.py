"""Handlers honor `Depends(max_concurrency=…)`."""

import asyncio
import time
from collections.abc import AsyncIterator, Iterator
from datetime import timedelta
from typing import Annotated

import pytest
from fastapi import Depends, FastAPI

from reliamq import Backoff, Reliamq
from reliamq.fastapi import attach
from reliamq.testing import run
from tests.integrations.web.shops import Placed
from tests.integrations.web.versions import needs_dependency_limits

pytestmark = [pytest.mark.anyio, needs_dependency_limits]


@pytest.mark.parametrize("has_overrides", [False, True])
async def test_async_and_sync_handlers_share_the_limit_of_a_dependency(app: Reliamq, has_overrides: bool) -> None:
    api = FastAPI()
    web = attach(api, app, worker="apart")
    orders = app.topic("orders", Placed)
    in_use: list[object] = []
    counts: list[int] = []
    if has_overrides:
        api.dependency_overrides[print] = print

    def connect() -> Iterator[None]:
        in_use.append(None)
        counts.append(len(in_use))
        yield
        in_use.pop()

    connection = Annotated[None, Depends(connect, max_concurrency=2)]

    @app.handler(orders, group="async", effects="repeatable")
    @web.inject
    async def in_task(placed: Placed, _: connection) -> None:
        await asyncio.sleep(0.05)

    @app.handler(orders, group="sync", effects="repeatable")
    @web.inject
    def in_thread(placed: Placed, _: connection) -> None:
        time.sleep(0.05)

    async with run(app) as stage:
        for number in range(6):
            await stage.publish(orders, Placed(number=number))
        await stage.settled()

    assert len(counts) == 12
    assert max(counts) <= 2


@pytest.mark.full
async def test_attempts_that_time_out_give_their_permit_back(app: Reliamq) -> None:
    web = attach(FastAPI(), app, worker="apart")
    orders = app.topic("orders", Placed)
    handled = []

    async def connect() -> AsyncIterator[None]:
        yield

    @app.handler(orders, group="g", effects="repeatable", timeout=timedelta(seconds=1), retry=Backoff(attempts=1))
    @web.inject
    async def handle(placed: Placed, _: Annotated[None, Depends(connect, max_concurrency=1)]) -> None:
        if placed.number < 3:
            await asyncio.Event().wait()
        handled.append(placed.number)

    async with run(app) as stage:
        for numbers in ([0, 1, 2], [3]):
            for number in numbers:
                await stage.publish(orders, Placed(number=number))
            await stage.settled()

    assert handled == [3]
