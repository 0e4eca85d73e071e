"""The applications. Each handler inserts a row into `effects`, which has no unique key that could hide a duplicate."""

from pydantic import BaseModel
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import Reliamq, Topic, outbox

EFFECTS_TABLE = "CREATE TABLE effects (id serial, group_name text, order_number int)"


class Event(BaseModel):
    order: int


class OrderPlaced(Event): ...


class RefundRequested(Event): ...


class PaymentTaken(Event): ...


class InvoiceIssued(Event): ...


MODELS = {"orders": OrderPlaced, "refunds": RefundRequested, "payments": PaymentTaken, "invoices": InvoiceIssued}


def _topic(app: Reliamq, name: str) -> Topic:
    return app.topics.get(name) or app.topic(name, MODELS[name], key=lambda event: event.order)


def _consume(app: Reliamq, topic: str, group: str, *, publishes: tuple[str, ...] = ()) -> None:
    follow_ups = [_topic(app, name) for name in publishes]

    async def handle(event: MODELS[topic], session: AsyncSession) -> None:
        insert = text("INSERT INTO effects (group_name, order_number) VALUES (:group, :order)")
        await session.execute(insert, {"group": group, "order": event.order})
        for follow_up in follow_ups:
            outbox.add(session, follow_up, MODELS[follow_up.name](order=event.order))

    app.handler(_topic(app, topic), group=group, effects="transaction")(handle)


def shop() -> Reliamq:
    app = Reliamq()
    _topic(app, "refunds")
    _consume(app, "orders", "shipping")
    return app


def billing() -> Reliamq:
    app = Reliamq()
    _consume(app, "orders", "charging", publishes=("payments", "invoices"))
    _consume(app, "refunds", "refunding")
    return app


def ledger() -> Reliamq:
    app = Reliamq()
    _consume(app, "payments", "bookkeeping")
    _consume(app, "invoices", "tax")
    return app


async def publish(topic: str, orders: range) -> None:
    """Publish as the shop's web process does, with one transaction for each order."""
    async with shop() as app:
        for order in orders:
            async with app.transaction() as session:
                outbox.add(session, app.topics[topic], MODELS[topic](order=order), id=f"{topic[:-1]}-{order}")
