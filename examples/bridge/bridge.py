"""A bridge: each order that arrives on the old broker is published on the new one, in the order of its customer."""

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
    """The new message commits with the id of the old one, so a second delivery adds nothing."""
    outbox.add(session, orders, order)
