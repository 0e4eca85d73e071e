"""A transactional handler gets a warning for an effect that its transaction does not cover."""

import pytest
from pydantic import BaseModel
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from reliamq import Reliamq, outbox, sync
from reliamq.settings import Settings
from reliamq.testing import run

pytestmark = pytest.mark.anyio


class Order(BaseModel):
    pass


async def test_each_unsafe_handler_is_named_once(caplog):
    app = Reliamq(Settings(broker="memory://", database="sqlite:///unused.db"))
    orders = app.topic("orders", Order)
    invoices = app.topic("invoices", Order, groups=["mail"])

    @app.handler(orders, group="unsafe", effects="transaction")
    async def unsafe(order: Order, session: AsyncSession):
        async with app.transaction():
            await invoices.publish(order)

    @app.handler(orders, group="unsafe-sync", effects="transaction")
    def unsafe_sync(order: Order, session: Session):
        with sync.transaction(app):
            sync.publish(app, invoices, order)

    @app.handler(orders, group="safe", effects="transaction")
    async def safe(order: Order, session: AsyncSession):
        outbox.add(session, invoices, order)
        await invoices.publish(order, id="stable")

    @app.handler(orders, group="repeatable", effects="repeatable")
    async def repeatable(order: Order):
        async with app.transaction():
            await invoices.publish(order)

    async with run(app) as stage:
        for _ in range(2):
            await stage.publish(orders, Order())
        await stage.settled()

    assert sorted(text.rpartition(">.")[2].partition(",")[0] for text in caplog.messages if "handler" in text) == [
        "unsafe opens a second transaction",
        "unsafe publishes outside its transaction",
        "unsafe_sync opens a second transaction",
        "unsafe_sync publishes outside its transaction",
    ]
