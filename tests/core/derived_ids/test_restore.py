"""shop → billing → bank, with generated ids. Billing's database is restored, and shop repairs the loss."""

from __future__ import annotations

import logging
import sqlite3
from contextlib import closing
from uuid import uuid4

import pytest
from pydantic import BaseModel
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import Batch, DeadLetter, outbox
from tests.core.history.reconciling import Order, Service
from tests.support.tenants import sql

pytestmark = pytest.mark.anyio
ORDERS = 20


class Charge(BaseModel):
    account: str
    invoice: str


def copy_database(source, target):
    with closing(sqlite3.connect(source)) as old, closing(sqlite3.connect(target)) as new:
        old.backup(new)


def count_charges(service, group, key):
    charges = service.app.topic("charges", Charge, key=lambda charge: getattr(charge, key))

    @service.app.handler(charges, group=group, effects="transaction")
    async def apply(charge: Charge, session: AsyncSession) -> None:
        if charge.account in service.rejected:
            raise DeadLetter("declined")
        service.effects.append(charge)

    return charges


class Chain:
    def __init__(self, folder, *, key="account", takes_list=False):
        self.folder = folder
        self.billing = Service(folder, "billing")
        self.bank = Service(folder, "bank", groups=["billing"])
        self.shop = Service(folder, groups=["billing"], services={"billing": {"database": self.billing.database}})
        count_charges(self.bank, "bank", key)
        charges = count_charges(self.billing, "ledger", key)

        async def bill(order: Order, session: AsyncSession) -> None:
            outbox.add(session, charges, Charge(account=order.account, invoice=str(uuid4())))

        async def bill_all(orders: list[Order], session: AsyncSession) -> None:
            for order in orders:
                await bill(order, session)

        options = {"batch": Batch(size=10)} if takes_list else {}
        register = self.billing.app.handler(self.billing.orders, group="billing", effects="transaction", **options)
        register(bill_all if takes_list else bill)

    async def work(self):
        await self.billing.work()
        await self.billing.send([])
        await self.billing.work()
        await self.bank.work()

    async def lose_orders(self):
        """Handle orders in all services, and restore billing to the time before them."""
        await self.bank.start()
        await self.billing.start()
        copy_database(self.folder / "billing.db", self.folder / "backup.db")

        await self.shop.send([None] * ORDERS)
        await self.work()
        copy_database(self.folder / "backup.db", self.folder / "billing.db")
        self.billing.effects.clear()


def warnings_in(texts):
    return [text for text in texts if "an effect may repeat" in text]


async def test_the_repair_of_a_restored_service_charges_nothing_twice(tmp_path):
    """I7."""
    chain = Chain(tmp_path)
    await chain.lose_orders()

    result = await chain.shop.app.reconcile(repair=True)
    await chain.work()

    assert result.repaired == ORDERS
    assert len(chain.bank.effects) == ORDERS
    assert len(chain.billing.effects) == ORDERS  # its own ledger was restored too, and needs the second copies
    assert warnings_in(result.notes) == []


@pytest.mark.full
async def test_the_repair_of_a_restored_service_does_not_undo_a_drop(tmp_path):
    chain = Chain(tmp_path)
    chain.bank.rejected = {"ada"}
    await chain.lose_orders()
    async with chain.bank.app.dead_letters() as queue:
        assert await queue.drop(await queue.list()) == ORDERS
    chain.bank.rejected.clear()

    await chain.shop.app.reconcile(repair=True)
    await chain.work()

    assert chain.bank.effects == []
    assert len(chain.billing.effects) == ORDERS
    billing = Service(tmp_path, "billing", services={"bank": {"database": chain.bank.database}})
    count_charges(billing, "ledger", "account")
    assert await billing.counts("bank") == {"dropped": ORDERS}


@pytest.mark.full
@pytest.mark.parametrize("reason", ["takes lists", "a new key", "random ids"])
async def test_a_repair_says_where_an_effect_may_repeat(reason, tmp_path, caplog):
    chain = Chain(tmp_path, key="invoice" if reason == "a new key" else "account", takes_list=reason == "takes lists")
    await chain.shop.send([None])
    await chain.billing.work()
    if reason == "random ids":  # as an older version leaves the database
        await sql(chain.billing.database, "DELETE FROM reliamq_history_progress")
    await chain.lose_orders()

    with caplog.at_level(logging.WARNING):
        result = await chain.shop.app.reconcile(repair=True)

    (warning,) = warnings_in(result.notes)
    assert reason in warning
    assert "service 'billing'" in warning
    assert warnings_in(caplog.messages) == [warning]
