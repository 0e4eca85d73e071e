"""A dead letter keeps the handler's frames, even on a broker with a low size limit and after a long SQL error."""

import pytest
from pydantic import BaseModel
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import Backoff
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
