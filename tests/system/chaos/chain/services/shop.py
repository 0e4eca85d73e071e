"""The first service: takes orders, packs them, and ships those that billing has closed."""

from uuid import uuid4

from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import Reliamq, outbox
from tests.system.chaos.chain.services.shared import Closed, OrderPlaced, Packed, order_of, record

app = Reliamq()
orders = app.topic("orders", OrderPlaced, key=order_of, groups=["invoicing", "saga.checkout"])
parcels = app.topic("parcels", Packed, key=order_of, groups=["saga.checkout"])
closings = app.topic("closings", Closed, key=order_of)


async def place_order(cents, packing_time):
    order = uuid4().hex
    async with app.transaction() as session:
        await record(session, "order", order)
        outbox.add(session, orders, OrderPlaced(order=order, cents=cents))
        outbox.add(session, parcels, Packed(order=order), delay=packing_time)


@app.handler(closings, group="shipping", effects="transaction")
async def ship(closed: Closed, session: AsyncSession) -> None:
    await record(session, "cancellation" if closed.is_cancelled else "shipment", closed.order)
