"""The ids of a handler's follow-ups. A second test harness stands for a restored database: it has no inbox rows."""

from __future__ import annotations

import asyncio
import itertools
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from uuid import UUID, uuid4

import asyncpg
import psycopg
import pytest
from pydantic import BaseModel
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from reliamq import Batch, Delivery, Reliamq, Tenant, outbox
from reliamq.testing import run
from tests.support.databases import database_url

pytestmark = pytest.mark.anyio


class Order(BaseModel):
    number: int = 1
    cents: int = 500
    lines: list[str] = []


class Charge(BaseModel):
    order: int
    note: str = ""
    at: datetime | None = None


class Refund(Charge):
    pass


class Billing:
    """An application that turns orders into charges. A test adds the handler."""

    def __init__(self, database=None):
        self.app = Reliamq()
        self.orders = self.app.topic("orders", Order)
        self.charges = self.app.topic("charges", Charge, Refund, key=lambda charge: charge.order)
        self._database = database
        self._received = []

        @self.app.handler(self.charges, group="bank", effects="repeatable")
        async def charged(charge: Charge, delivery: Delivery) -> None:
            self._received.append((delivery.message.id, charge))

        @self.app.handler(self.charges, group="bank", effects="repeatable")
        async def refunded(refund: Refund, delivery: Delivery) -> None:
            self._received.append((delivery.message.id, refund))

    def handler(self, group="billing", **options):
        return self.app.handler(self.orders, group=group, effects="transaction", **options)

    def order(self, id=None, **fields):
        return self.orders.message(Order(**fields), id=id)

    async def handle(self, *lists):
        """Deliver lists of orders with an empty inbox, and return the follow-ups by id."""
        self._received = []
        async with run(self.app, database=self._database) as stage:
            await self.clear_inbox()
            for messages in lists:
                await asyncio.gather(*map(self.app.publish, messages))
                await stage.settled()
            assert not stage.dead_letters

        assert len(dict(self._received)) == len(self._received)
        return dict(self._received)

    async def clear_inbox(self):
        async with self.app.transaction() as session:
            await session.execute(text("DELETE FROM reliamq_processed"))


def volatile(order):
    return Charge(order=order.number, note=str(uuid4()), at=datetime.now(UTC))


def add_handler(billing, kind):
    async def in_async_session(order: Order, session: AsyncSession) -> None:
        outbox.add(session, billing.charges, volatile(order))

    def in_session(order: Order, session: Session) -> None:
        outbox.add_all(session, billing.charges, [volatile(order)])

    async def with_asyncpg(order: Order, connection: asyncpg.Connection) -> None:
        await outbox.insert_async(connection, billing.charges, volatile(order))

    def with_psycopg(order: Order, connection: psycopg.Connection) -> None:
        outbox.insert(connection, billing.charges, volatile(order))

    async def call(order: Order) -> Charge:
        return volatile(order)

    async def with_result(order: Order, charge: Charge, session: AsyncSession) -> None:
        outbox.add(session, billing.charges, charge)

    function, options = {
        "async": (in_async_session, {}),
        "sync": (in_session, {}),
        "batch": (in_async_session, {"batch": Batch(size=10)}),
        "call": (with_result, {"call": call}),
        "asyncpg": (with_asyncpg, {}),
        "psycopg": (with_psycopg, {}),
    }[kind]
    billing.handler(**options)(function)


@pytest.mark.full
@pytest.mark.parametrize("kind", ["async", "sync", "call", "batch", "asyncpg", "psycopg"])
async def test_a_follow_up_keeps_its_id_although_its_body_has_new_values(kind, request, tmp_path):
    billing = Billing(database_url(request, kind, tmp_path) if kind in ("asyncpg", "psycopg") else None)
    add_handler(billing, kind)
    orders = [billing.order(number=1), billing.order(number=1), billing.order("order-2", number=2)]

    first = await billing.handle(orders)
    second = await billing.handle(orders[2:], orders[:2])

    assert len(first) == 3
    assert {id: charge.order for id, charge in first.items()} == {id: charge.order for id, charge in second.items()}


@pytest.mark.full
async def test_the_derivation_never_changes_and_keeps_the_time_of_the_cause():
    billing = Billing()
    add_handler(billing, "async")
    ids = ["019b7a6e-5c00-7000-8000-000000000000", "order-41000", "order-41001"]

    derived = list(await billing.handle(*[[billing.order(id)] for id in ids]))

    assert derived == [
        "019b7a6e-5c00-8ae2-b211-1dd340065bcf",
        "4e5ca6c1-44ee-8c6a-b5f7-aad19f0fe361",
        "4e5ca6c1-44ee-8cae-b61e-54e632587cc6",
    ]
    assert {UUID(id).version for id in derived} == {8}


@pytest.mark.full
async def test_groups_types_keys_lines_and_equal_messages_have_their_own_ids_in_any_order():
    billing = Billing()
    models = [Charge(order=1), Charge(order=1), Refund(order=1), Charge(order=2)]
    models += [Charge(order=1, note="tea"), Charge(order=1, note="milk")]

    async def send(order: Order, session: AsyncSession) -> None:
        outbox.add_all(session, billing.charges, models)

    billing.handler("billing")(send)
    billing.handler("loyalty")(send)
    order = billing.order(lines=["tea", "milk"])

    first = await billing.handle([order])
    models.reverse()

    assert len(first) == 12
    assert await billing.handle([order]) == first


@pytest.mark.full
async def test_a_different_order_under_a_reused_id_has_another_follow_up():
    billing = Billing()
    add_handler(billing, "async")

    first = await billing.handle([billing.order("order-1", cents=500)])

    assert (await billing.handle([billing.order("order-1", cents=500)])).keys() == first.keys()
    assert (await billing.handle([billing.order("order-1", cents=700)])).keys().isdisjoint(first)


async def test_the_follow_ups_of_a_list_handler_keep_their_ids_in_other_lists():
    billing = Billing()
    sizes = []

    @billing.handler(batch=Batch(size=20))
    async def bill(orders: list[Order], session: AsyncSession) -> None:
        sizes.append(len(orders))
        for order in orders:
            outbox.add(session, billing.charges, Charge(order=order.number, at=datetime.now(UTC)))

    orders = [billing.order(number=number) for number in range(12)]
    first = await billing.handle(orders)
    second = await billing.handle(orders[5:][::-1], orders[:1], orders[1:5])

    assert len(first) == 12
    assert len(set(sizes)) > 2
    assert {id: charge.order for id, charge in first.items()} == {id: charge.order for id, charge in second.items()}


@pytest.mark.full
async def test_the_totals_of_different_lists_never_share_an_id():
    billing = Billing()

    @billing.handler(batch=Batch(size=20))
    async def bill(orders: list[Order], session: AsyncSession) -> None:
        outbox.add(session, billing.charges, Charge(order=orders[0].number, note=f"{len(orders)} orders"))

    orders = [billing.order(number=number) for number in range(3)]
    ids = [id for size in (1, 2, 3) for id in await billing.handle(orders[:size])]

    assert len(set(ids)) == len(ids) == 3


@pytest.mark.full
async def test_a_direct_publish_keeps_its_id_only_if_its_content_is_the_same():
    billing = Billing()
    notes = iter(["a", "a", "b"])

    @billing.handler()
    async def bill(order: Order, session: AsyncSession) -> None:
        await billing.charges.publish(Charge(order=order.number, note=next(notes)))

    order = billing.order()
    first, second, third = [await billing.handle([order]) for _ in range(3)]

    assert first == second
    assert first.keys().isdisjoint(third)


async def test_a_task_that_outlives_its_handler_gets_new_ids():
    billing = Billing()
    has_returned = asyncio.Event()
    tasks = []

    async def create_later():
        await has_returned.wait()
        return billing.charges.message(Charge(order=1)).id

    @billing.handler()
    async def bill(order: Order, session: AsyncSession) -> None:
        tasks.append(asyncio.create_task(create_later()))

    await billing.handle([billing.order()])
    has_returned.set()

    assert UUID(await tasks[0]).version == 7


async def test_a_follow_up_that_is_still_in_the_outbox_is_not_added_twice():
    billing = Billing()
    runs = itertools.count(1)

    @billing.handler()
    async def bill(order: Order, session: AsyncSession) -> None:
        outbox.add(session, billing.charges, Charge(order=1, note=f"run {next(runs)}"), delay=timedelta(days=30))

    order = billing.order()
    async with run(billing.app) as stage:
        for message in (order, replace(order, only_group="billing")):
            await billing.clear_inbox()
            await billing.app.publish(message)
            await stage.settled()
        await stage.advance(days=31)

        assert next(runs) > 2
        assert not stage.dead_letters
        assert [charge.note for charge in stage.published(billing.charges)] == ["run 1"]


@pytest.mark.full
async def test_each_tenant_has_its_own_ids():
    billing = Billing()
    billing.app.tenants = lambda: [Tenant(name, database=f"sqlite:///{name}.db") for name in ("acme", "bolt")]
    ids = []

    @billing.handler()
    async def bill(order: Order, session: AsyncSession) -> None:
        ids.append(outbox.add(session, billing.charges, volatile(order)))

    for _ in range(2):
        async with run(billing.app) as stage:
            for tenant in ("acme", "bolt"):
                await stage.publish(billing.orders, Order(), id="order-1", tenant=tenant)
                await stage.settled()

    assert ids[0] != ids[1]
    assert ids[2:] == ids[:2]
