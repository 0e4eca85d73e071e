"""The traceback of a dead letter starts at the user's code, and keeps it even on a broker with a low size limit."""

import re

import pytest
from pydantic import BaseModel
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import Backoff, Reliamq, Settings
from tests.support.broker_app import make_app
from tests.support.brokers import broker as broker
from tests.support.outbox import running
from tests.support.tiers import full
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio


class Order(BaseModel):
    number: int


@pytest.mark.parametrize(
    "broker",
    [
        pytest.param("nats", marks=pytest.mark.xdist_group("nats")),
        pytest.param("postgresql", marks=[pytest.mark.xdist_group("postgresql"), pytest.mark.full]),
    ],
    indirect=True,
)
@pytest.mark.parametrize("comment", [*full(""), "é" * 200_000], ids=["short statement", "huge statement"])
async def test_the_traceback_of_a_sql_error_has_the_frames_of_the_handler(broker, tmp_path, comment):
    app = make_app(broker.with_long_timeouts(), tmp_path, partitions=1)
    orders = app.topic("orders", Order)

    @app.handler(orders, group="billing", effects="transaction", retry=Backoff(attempts=1))
    async def book_the_order(order: Order, session: AsyncSession) -> None:
        await session.execute(text(f"SELECT * FROM no_such_table /* {comment} */"))

    async with app, running(app.run_worker), app.dead_letters() as dead_letters:
        await orders.publish(Order(number=1))
        records = await eventually(dead_letters.list)

    assert "in book_the_order" in records[0].traceback
    assert "no such table" in records[0].traceback


async def raises(order: Order) -> None:
    raise KeyError("vat")


def raises_in_a_thread(order: Order) -> None:
    raise KeyError("vat")


async def runs_invalid_sql(order: Order, session: AsyncSession) -> None:
    await session.execute(text("SELECT * FROM no_such_table"))


@pytest.mark.full
async def test_a_traceback_starts_at_the_handler(tmp_path):
    app = Reliamq(Settings(broker=f"embedded:///{tmp_path}/broker.db", database=f"sqlite:///{tmp_path}/shop.db"))
    orders = app.topic("orders", Order)
    handlers = {
        raises: {"effects": "lease"},
        raises_in_a_thread: {"effects": "repeatable"},
        runs_invalid_sql: {"effects": "transaction"},
    }
    for handler, options in handlers.items():
        app.handler(orders, group=handler.__name__, retry=Backoff(attempts=1), **options)(handler)

    async def all_dead_letters():
        records = await dead_letters.list()
        return len(records) == len(handlers) and records

    async with app, running(app.run_worker), app.dead_letters() as dead_letters:
        await orders.publish(Order(number=1))
        records = await eventually(all_dead_letters)

    first_functions = {record.group: re.findall(r"line \d+, in (\w+)", record.traceback)[:1] for record in records}
    assert first_functions == {handler.__name__: [handler.__name__] for handler in handlers}
