"""Forwards orders from the old broker to the new one, preserving their sequence for each customer."""

from pydantic import BaseModel
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import Reliamq, outbox


class Order(BaseModel):
    number: int
    customer: str


app = Reliamq()
old_orders = app.topic("old-orders", Order, key=lambda order: order.customer, broker="legacy")
orders = app.topic("orders", Order, key=lambda order: order.customer, groups=["shipping"], broker="events")


@app.handler(old_orders, group="bridge", effects="transaction")
async def forward(order: Order, session: AsyncSession) -> None:
    """Forward the order. The outbox row commits with the incoming message's id, so a redelivery adds nothing."""
    outbox.add(session, orders, order)
