"""The test harness runs two applications on one broker, each with its own database."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest
from pydantic import BaseModel
from sqlalchemy import Column, Integer, MetaData, Table, insert, inspect, select
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import Backoff, ConfigurationError, DeadLetter, Delivery, Reliamq, Settings, Tenant, outbox
from reliamq.testing import run

pytestmark = pytest.mark.anyio

metadata = MetaData()
shipments = Table("shipments", metadata, Column("number", Integer))


class Placed(BaseModel):
    number: int


class Shipped(BaseModel):
    number: int


def create_shop(notified):
    app = Reliamq(Settings())
    app.topic("orders", Placed)

    @app.handler(app.topic("shipments", Shipped), group="shop", effects="transaction")
    async def notify(shipped: Shipped) -> None:
        notified.append(shipped.number)

    return app


def create_fulfillment(delay=None, **options):
    app = Reliamq(Settings(), **options)
    shipped = app.topic("shipments", Shipped)
    retry = Backoff(attempts=2, first=timedelta(minutes=5))

    @app.handler(app.topic("orders", Placed), group="fulfillment", effects="transaction", retry=retry)
    async def ship(order: Placed, session: AsyncSession, delivery: Delivery) -> None:
        if order.number < 0:
            raise DeadLetter("negative")
        if order.number == 13 and delivery.attempt == 1:
            raise OSError("the carrier is unavailable")

        await session.execute(insert(shipments).values(number=order.number))
        outbox.add(session, shipped, Shipped(number=order.number), delay=delay)

    return app


async def place(shop, *numbers):
    async with shop.transaction() as session:
        outbox.add_all(session, shop.topics["orders"], [Placed(number=number) for number in numbers])


@pytest.mark.full
@pytest.mark.parametrize("driver", ["first", "added"])
async def test_a_message_travels_to_the_other_application_and_back(driver):
    notified = []
    shop = create_shop(notified)
    fulfillment = create_fulfillment()

    async with run(shop, deliver_twice=True) as stage:
        other = await stage.add(fulfillment, metadata=metadata)
        await place(shop, 1)
        await (stage if driver == "first" else other).settled()

        assert notified == [1]
        assert other.deliver_twice
        assert stage.published(shop.topics["shipments"]) == [Shipped(number=1)]
        async with fulfillment.transaction() as session:
            assert list(await session.scalars(select(shipments))) == [1]
        async with shop.transaction() as session:
            assert not await session.run_sync(lambda sync: inspect(sync.connection()).has_table("shipments"))

    assert not fulfillment.is_open


@pytest.mark.full
async def test_failures_belong_to_their_application_and_the_clock_to_both():
    notified = []
    ticks = []
    shop = create_shop(notified)
    fulfillment = create_fulfillment(delay=timedelta(hours=1))
    fulfillment.every("30 * * * *", name="tick")(lambda: ticks.append(None))

    async with run(shop, start=datetime(2030, 1, 1, tzinfo=UTC)) as stage:
        other = await stage.add(fulfillment, metadata=metadata)
        await place(shop, 13, -1)
        await stage.settled()

        assert (len(other.retried), len(other.dead_letters)) == (1, 1)
        assert (stage.retried, stage.dead_letters, notified) == ([], [], [])

        await stage.advance()

        assert notified == [13]
        assert len(ticks) == 1
        assert stage.now == other.now


@pytest.mark.full
async def test_the_added_application_may_have_tenants():
    notified = []
    shop = create_shop(notified)
    fulfillment = create_fulfillment(tenants=lambda: [Tenant("acme", schema="acme")])

    async with run(shop) as stage:
        other = await stage.add(fulfillment, metadata=metadata)
        await other.publish(fulfillment.topics["orders"], Placed(number=1), tenant="acme")
        await stage.settled()

    assert notified == [1]


async def test_an_application_that_would_miss_messages_is_refused():
    shop = create_shop([])

    async with run(shop) as stage:
        with pytest.raises(ConfigurationError, match="consume topic 'shipments' as group 'shop'"):
            await stage.add(create_shop([]))

        await stage.publish(shop.topics["orders"], Placed(number=1))
        with pytest.raises(ConfigurationError, match="at the start of the test"):
            await stage.add(create_fulfillment())

        await stage.settled()
