"""The saga is correct in every arrival order. The test plays the part of the payment service."""

from datetime import timedelta

import pytest
from checkout import checkout
from inventory import Article, Base
from messages import Cancel, OrderPlaced, Paid, Refund, Ship
from topics import cancellations, charges, orders, payments, warehouse

from reliamq.testing import Stage, arrival_orders
from shop import app

pytestmark = pytest.mark.anyio

PLACED = (orders, OrderPlaced(order=1, article="kettle", cents=2900, card="good"))
PAID = (payments, Paid(order=1, charge="ch_1"))
CANCELLED = (cancellations, Cancel(order=1))


async def stock_one_kettle(stage: Stage) -> None:
    async with app.transaction() as session:
        session.add(Article(name="kettle", available=1))


async def is_shipped_or_refunded(stage: Stage) -> None:
    instance = await checkout.load(1)
    parcels = stage.published(warehouse).count(Ship(order=1))
    refunds = stage.published(charges).count(Refund(order=1, charge="ch_1"))
    async with app.transaction() as session:
        kettles = (await session.get_one(Article, "kettle")).available

    assert instance is not None
    assert instance.is_completed
    assert parcels + refunds == 1, "a payment needs either a parcel or a refund"
    assert parcels + kettles == 1, "the kettle is either shipped or back in stock"


async def test_a_payment_races_with_the_timeout() -> None:
    steps = (PLACED, PAID, timedelta(minutes=15))
    await arrival_orders(app, steps, is_shipped_or_refunded, setup=stock_one_kettle, metadata=Base.metadata)


async def test_a_payment_races_with_a_cancellation() -> None:
    steps = (PLACED, PAID, CANCELLED)
    await arrival_orders(app, steps, is_shipped_or_refunded, setup=stock_one_kettle, metadata=Base.metadata)
