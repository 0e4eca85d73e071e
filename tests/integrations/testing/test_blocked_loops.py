"""The test harness explains test tools that stop its event loop."""

import subprocess
import sys
import uuid
from datetime import timedelta
from pathlib import Path

import pytest
from fastapi import FastAPI

from reliamq import Reliamq, Unconfirmed
from reliamq.fastapi import Publisher, attach
from reliamq.testing import run
from tests.support.local_app import Order, settings
from tests.support.timeouts import TIMEOUT_SECONDS

# In a process of its own, because no timeout ends a test whose event loop has a frozen clock
FROZEN = """
import asyncio
from datetime import UTC, datetime

from freezegun import freeze_time
from pydantic import BaseModel

from reliamq import ConfigurationError, Reliamq, outbox
from reliamq.testing import run

class Order(BaseModel):
    number: int

app = Reliamq()
orders = app.topic("orders", Order)
days = []

@app.handler(orders, group="billing", effects="transaction")
async def bill(order: Order) -> None:
    days.append(datetime.now(UTC).date().isoformat())
    if len(days) == 1:
        raise OSError

async def scenario(stage):
    async with app.transaction() as session:
        outbox.add(session, orders, Order(number=1))
    await stage.publish(orders, Order(number=2))
    await stage.advance()

async def around(**options):
    with freeze_time("2020-02-03", **options):
        async with run(app) as stage:
            await scenario(stage)

async def inside(**options):
    async with run(app) as stage:
        with freeze_time("2020-02-03", **options):
            await scenario(stage)

for test in (around, inside):
    try:
        asyncio.run(test())
    except ConfigurationError as error:
        print("refused:", error)

    days.clear()
    asyncio.run(test(real_asyncio=True, ignore=["reliamq"]))
    print(days)
"""


@pytest.mark.full
def test_a_frozen_event_loop_is_refused_and_the_advice_works(tmp_path: Path) -> None:
    done = subprocess.run(
        [sys.executable, "-c", FROZEN], capture_output=True, text=True, cwd=tmp_path, timeout=TIMEOUT_SECONDS
    )

    assert done.returncode == 0, done.stderr
    lines = done.stdout.splitlines()
    assert ['real_asyncio=True, ignore=["reliamq"]' in line for line in lines[::2]] == [True, True]
    assert lines[1::2] == [str(["2020-02-03"] * 3)] * 2


@pytest.mark.full
@pytest.mark.anyio
@pytest.mark.filterwarnings("ignore:Using `httpx` with `starlette.testclient` is deprecated")
async def test_publishing_through_a_blocking_test_client_names_the_alternative(tmp_path: Path) -> None:
    from fastapi.testclient import TestClient

    app = Reliamq(settings(f"memory://{uuid.uuid4()}", tmp_path))
    orders = app.topic("orders", Order)
    api = FastAPI()
    attach(api, app)

    @api.post("/orders")
    async def place(publisher: Publisher) -> None:
        await publisher.publish(orders, Order(number=1), deadline=timedelta(milliseconds=10))

    async with run(app):
        with pytest.raises(Unconfirmed, match=r"TestClient.*httpx\.AsyncClient"):
            TestClient(api).post("/orders")
