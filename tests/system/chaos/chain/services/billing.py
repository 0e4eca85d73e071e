"""The middle service: a plain handler issues invoices, and a saga has each order charged."""

import time
from datetime import UTC, datetime, timedelta

from pydantic import BaseModel
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import Reliamq, Saga, SagaContext, outbox
from tests.system.chaos.chain.services.shared import (
    Charge,
    Closed,
    InvoiceIssued,
    OrderPlaced,
    Packed,
    Paid,
    order_of,
    record,
)

LARGE_ORDER_CENTS = 7500


class ReviewOver(BaseModel):
    pass


class Overdue(BaseModel):
    pass


class Checkout(BaseModel):
    """The saga's state. `steps` has the kind and the time of its effects, as the table does for a handler."""

    cents: int
    steps: list[tuple[str, float]] = []

    def record(self, kind):
        self.steps.append((kind, time.time()))


app = Reliamq()
orders = app.topic("orders", OrderPlaced, key=order_of)
parcels = app.topic("parcels", Packed, key=order_of)
payments = app.topic("payments", Paid, key=order_of)
invoices = app.topic("invoices", InvoiceIssued, key=order_of, groups=["ledger"])
charges = app.topic("charges", Charge, key=order_of, groups=["cards"])
closings = app.topic("closings", Closed, key=order_of, groups=["payouts", "shipping"])
checkout = Saga("checkout", Checkout)


@app.handler(orders, group="invoicing", effects="transaction")
async def issue_invoice(placed: OrderPlaced, session: AsyncSession) -> None:
    await record(session, "invoice", placed.order)
    outbox.add(session, invoices, InvoiceIssued(order=placed.order, issued_at=datetime.now(UTC)))


@checkout.start(orders, id=order_of)
def start(placed: OrderPlaced, saga: SagaContext) -> Checkout:
    state = Checkout(cents=placed.cents)
    state.record("started")
    saga.set_timeout(Overdue(), timedelta(minutes=15))

    if placed.cents >= LARGE_ORDER_CENTS:
        saga.set_timeout(ReviewOver(), timedelta(seconds=2))
    else:
        request_charge(state, saga)
    return state


@checkout.timeout
def review_over(timeout: ReviewOver, state: Checkout, saga: SagaContext) -> None:
    request_charge(state, saga)


@checkout.on(payments, id=order_of)
def paid(payment: Paid, state: Checkout, saga: SagaContext) -> None:
    state.record("paid")
    close_if_ready(state, saga)


@checkout.on(parcels, id=order_of)
def packed(parcel: Packed, state: Checkout, saga: SagaContext) -> None:
    state.record("packed")
    close_if_ready(state, saga)


@checkout.timeout
def overdue(timeout: Overdue, state: Checkout, saga: SagaContext) -> None:
    saga.send(closings, Closed(order=saga.id, is_cancelled=True))
    saga.complete()


def request_charge(state, saga):
    saga.send(charges, Charge(order=saga.id, cents=state.cents))


def close_if_ready(state, saga):
    if {"paid", "packed"} <= dict(state.steps).keys():
        saga.send(closings, Closed(order=saga.id))
        saga.complete()


app.include_saga(checkout)
