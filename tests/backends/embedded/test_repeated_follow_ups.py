"""A restore undoes both a handler and the effect of its message, while the broker still has that message's id."""

import pytest
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import outbox
from tests.core.history.reconciling import Order, Service

pytestmark = pytest.mark.anyio


def create_shop(folder, invoice_id, effects):
    shop = Service(folder)
    invoices = shop.app.topic("invoices", Order)

    @shop.app.handler(shop.orders, group="billing", effects="transaction")
    async def bill(order: Order, session: AsyncSession) -> None:
        outbox.add(session, invoices, order, id=invoice_id)

    async def archive(invoice: Order) -> None:
        shop.effects.append(invoice)

    async def archive_once(invoice: Order, session: AsyncSession) -> None:
        await archive(invoice)

    shop.app.handler(invoices, group="archive", effects=effects)(archive if effects == "repeatable" else archive_once)
    return shop


async def bill_and_archive(shop):
    await shop.work()
    await shop.send([])
    await shop.work()


@pytest.mark.full
@pytest.mark.parametrize("invoice_id", [None, "invoice-1"])
async def test_one_repair_also_restores_the_effect_of_a_follow_up(tmp_path, invoice_id):
    shop = create_shop(tmp_path, invoice_id, "transaction")
    await shop.send(["order-1"])
    await bill_and_archive(shop)

    shop.effects.remove(Order())
    async with shop.app, shop.app.transaction() as session:
        await session.execute(text("DELETE FROM reliamq_processed"))
        await session.execute(text("DELETE FROM reliamq_outbox_sent WHERE topic = 'invoices'"))

    await shop.app.reconcile(repair=True)
    await bill_and_archive(shop)

    assert shop.effects == [Order()]


@pytest.mark.full
async def test_a_follow_up_of_another_message_with_the_same_id_is_a_duplicate(tmp_path):
    shop = create_shop(tmp_path, "invoice-1", "repeatable")
    for order_id in ("order-1", "order-2"):
        await shop.send([order_id])
        await bill_and_archive(shop)

    assert shop.effects == [Order()]
