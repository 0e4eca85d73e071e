"""The shop: a checkout saga with a timeout, and a feed of the accounts' activity."""

from datetime import timedelta

from pydantic import BaseModel
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import Delivery, Reliamq, Saga, SagaContext, Settings
from tests.support.load import RATE
from tests.system.migration.services import ledger
from tests.system.migration.services.messages import (
    Activity,
    OrderPlaced,
    Outcome,
    Paid,
    PrepaidOrder,
    Reminder,
    account_of,
)

PAYMENT_TIMEOUT = timedelta(seconds=30)


class Checkout(BaseModel):
    account: str


class PaymentOverdue(BaseModel):
    pass


app = Reliamq(Settings(source="shop"))
orders = app.topic("orders", OrderPlaced, Reminder, key=account_of)
activity = app.topic("activity", Activity, key=account_of)
payments = app.topic("payments", Paid, key=account_of)
outcomes = app.topic("outcomes", Outcome, key=account_of)
prepaid = app.topic("prepaid", PrepaidOrder, key=account_of) if RATE else None

checkout = Saga("checkout", Checkout)


@checkout.start(orders, id=lambda order: order.token)
def start(order: OrderPlaced, saga: SagaContext) -> Checkout:
    saga.set_timeout(PaymentOverdue(), PAYMENT_TIMEOUT)
    return Checkout(account=order.account)


@checkout.on(payments, id=lambda payment: payment.order)
def paid(payment: Paid, state: Checkout, saga: SagaContext) -> None:
    saga.send(outcomes, Outcome(order=saga.id, account=state.account, result="paid"))
    saga.complete()


@checkout.timeout
def overdue(timeout: PaymentOverdue, state: Checkout, saga: SagaContext) -> None:
    saga.send(outcomes, Outcome(order=saga.id, account=state.account, result="expired"))
    saga.complete()


@checkout.after_completion(payments, id=lambda payment: payment.order)
def paid_late(payment: Paid, state: Checkout, saga: SagaContext) -> None:
    saga.send(outcomes, Outcome(order=saga.id, account=state.account, result="refunded"))


app.include_saga(checkout)


@app.handler(activity, group="feed", effects="transaction")
async def show_activity(event: Activity, session: AsyncSession, delivery: Delivery) -> None:
    await ledger.apply(session, delivery, event.token)
