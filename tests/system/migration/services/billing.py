"""The billing service, whose handlers fail as the kind of each message asks."""

from datetime import timedelta

from sqlalchemy import select
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import DeadLetter, Delivery, Reliamq, RetryAfter, Settings
from tests.support.load import RATE
from tests.system.migration.services import ledger
from tests.system.migration.services.messages import (
    Activity,
    Event,
    OrderPlaced,
    Outcome,
    Paid,
    PrepaidOrder,
    Reminder,
    account_of,
)

LONG_RETRY = timedelta(seconds=35)
ON_PURPOSE = "fails on purpose"

app = Reliamq(Settings(source="billing"))
orders = app.topic("orders", OrderPlaced, Reminder, key=account_of)
activity = app.topic("activity", Activity, key=account_of)
payments = app.topic("payments", Paid, key=account_of)
outcomes = app.topic("outcomes", Outcome, key=account_of)
prepaid = app.topic("prepaid", PrepaidOrder, key=account_of) if RATE else None


async def fail_if_asked(event: Event, session: AsyncSession, delivery: Delivery) -> None:
    if event.kind == "blocking retry" and not delivery.failures:
        raise ConnectionError(ON_PURPOSE)
    if event.kind == "long retry" and not delivery.failures:
        raise RetryAfter(LONG_RETRY, reason=ON_PURPOSE)
    if event.kind == "dead letter" and await session.scalar(select(ledger.fixes)) is None:
        raise DeadLetter(ON_PURPOSE)


@app.handler(orders, group="invoices", effects="transaction")
async def invoice(order: OrderPlaced, session: AsyncSession, delivery: Delivery) -> None:
    await fail_if_asked(order, session, delivery)
    await ledger.apply(session, delivery, order.token)

    if order.will_be_paid:
        payment = Paid(token=ledger.new_token(), account=order.account, order=order.token)
        await ledger.send(session, payments, payment, cause=order.token)


if RATE:

    @app.handler(prepaid, group="invoices", effects="transaction")
    async def invoice_prepaid(order: PrepaidOrder, session: AsyncSession, delivery: Delivery) -> None:
        await ledger.apply(session, delivery, order.token)


@app.handler(orders, group="invoices", effects="transaction")
async def remind(reminder: Reminder, session: AsyncSession, delivery: Delivery) -> None:
    await ledger.apply(session, delivery, reminder.token)


@app.handler(activity, group="audit", effects="transaction")
async def audit(event: Activity, session: AsyncSession, delivery: Delivery) -> None:
    await fail_if_asked(event, session, delivery)
    await ledger.apply(session, delivery, event.token)

    if event.cause is None:
        reply = Activity(token=ledger.new_token(), account=event.account, cause=event.token)
        await ledger.send(session, activity, reply, cause=event.token)


@app.handler(outcomes, group="books", effects="transaction")
async def book(outcome: Outcome, session: AsyncSession, delivery: Delivery) -> None:
    await ledger.apply(session, delivery, outcome.order, outcome.result)
