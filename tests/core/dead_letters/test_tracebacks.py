"""A dead letter keeps the handler's frames, even on a broker with little room and after a long SQL error."""

import anyio
import pytest
from pydantic import BaseModel
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import Backoff, Reliamq, Settings
from tests.support.outbox import running

pytestmark = pytest.mark.anyio


class Order(BaseModel):
    number: int


@pytest.mark.parametrize(
    "own_broker",
    [pytest.param(name, marks=pytest.mark.xdist_group(name)) for name in ("nats", "postgresql")],
    indirect=True,
)
@pytest.mark.parametrize("comment", ["", "é" * 200_000], ids=["short statement", "huge statement"])
async def test_the_traceback_of_a_sql_error_has_the_frames_of_the_handler(own_broker, tmp_path, comment):
    app = Reliamq(Settings(broker=own_broker, database=f"sqlite:///{tmp_path}/app.db"))
    orders = app.topic("orders", Order)

    @app.handler(orders, group="billing", effects="transaction", retry=Backoff(attempts=1))
    async def book_the_order(order: Order, session: AsyncSession) -> None:
        await session.execute(text(f"SELECT * FROM no_such_table /* {comment} */"))

    async with app, running(app.run_worker), app.dead_letters() as dead_letters:
        await orders.publish(Order(number=1))
        with anyio.fail_after(60):
            while not (records := await dead_letters.list()):
                await anyio.sleep(0.1)

    assert "in book_the_order" in records[0].traceback
    assert "no such table" in records[0].traceback
