"""Native connections at both ends of each broker. The conformance suite tests backends without a database."""

from __future__ import annotations

import uuid
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import anyio
import asyncpg
import pytest

from reliamq import Reliamq
from reliamq.settings import Settings
from tests.support.brokers import broker_params
from tests.support.waiting import eventually

from .conftest import CLASSES, Order, add, column, effects, handler_for, write

pytestmark = pytest.mark.anyio

PARTITION_OPTIONS = {
    "kafka": "partitions",
    "rabbitmq": "lanes",
    "redis": "lanes",
    "nats": "shares",
    "postgresql": "shares",
}


@pytest.fixture(params=["embedded", *broker_params()])
def settings(request: pytest.FixtureRequest, tmp_path: Path, postgresql_url: str) -> Settings:
    if request.param == "embedded":
        return Settings(broker=f"embedded:///{tmp_path}/broker.db", database=postgresql_url)

    cluster = request.getfixturevalue(request.param)
    options = {**cluster.options, PARTITION_OPTIONS[request.param]: 1}
    if request.param == "rabbitmq":
        options["management_url"] = cluster.management_url
    return Settings(
        broker=f"{cluster.url}?{urlencode(options)}", database=postgresql_url, durability=cluster.durability
    )


async def test_each_driver_applies_a_duplicated_message_once(settings: Settings, postgresql_url: str) -> None:
    """I1 I2 O1"""
    app = Reliamq(settings)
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
        await eventually(lambda: sum(name.endswith("last") for name in effects(postgresql_url)) >= len(CLASSES))
        stop.set()

    assert effects(postgresql_url) == sorted(f"{kind} {name}" for kind in CLASSES for name in ("first", "last"))
