"""Native connections at both ends of each broker. The conformance suite tests backends without a database."""

from __future__ import annotations

import uuid
from pathlib import Path
from typing import Any

import anyio
import asyncpg
import pytest

from reliamq import Reliamq
from reliamq.settings import Settings

from .conftest import CLASSES, Order, add, column, effects, handler_for, write

pytestmark = pytest.mark.anyio

OPTIONS = {
    "kafka": "?partitions=1",
    "rabbitmq": "?lanes=1",
    "redis": "?lanes=1",
    "nats": "?shares=1",
    "postgresql": "?shares=1",
}


@pytest.fixture(params=["embedded", *(pytest.param(name, marks=pytest.mark.xdist_group(name)) for name in OPTIONS)])
def broker_url(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    if request.param == "embedded":
        return f"embedded:///{tmp_path}/broker.db"

    cluster = request.getfixturevalue(request.param)
    url = str(cluster.url) + OPTIONS[request.param]
    return f"{url}&management_url={cluster.management_url}" if request.param == "rabbitmq" else url


async def test_each_driver_applies_a_duplicated_message_once(broker_url: str, postgresql_url: str) -> None:
    """I1 I2 O1"""
    app = Reliamq(Settings(broker=broker_url, database=postgresql_url))
    orders = app.topic(f"test-{uuid.uuid4()}", Order, key=lambda order: "account")
    column(postgresql_url, "CREATE TABLE effect (name text)")

    for number, kind in enumerate(CLASSES):

        async def record(order: Order, connection: Any, kind: str = kind) -> None:
            await write(connection, f"{kind} {order.name}")

        app.handler(orders, group=f"group-{number}", effects="transaction")(handler_for(kind, record))

    stop = anyio.Event()
    async with app, anyio.create_task_group() as tasks:
        await app.declare()
        for _ in range(2):
            await orders.publish(Order(name="first"), id="duplicated")
        async with app.transaction(asyncpg.Connection) as connection:
            await add(connection, orders, Order(name="last"))

        tasks.start_soon(app.run_relay, stop)
        tasks.start_soon(app.run_worker, stop)

        # All messages have one key, so the duplicate precedes the last message
        while sum(name.endswith("last") for name in effects(postgresql_url)) < len(CLASSES):
            await anyio.sleep(0.2)
        stop.set()

    assert effects(postgresql_url) == sorted(f"{kind} {name}" for kind in CLASSES for name in ("first", "last"))
