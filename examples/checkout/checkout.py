"""The checkout saga: reserve the article, charge the card and ship, or undo what was done."""

from messages import Cancel, Charge, Declined, OrderPlaced, Paid, Refund, Release, Reserve, Reserved, Ship, SoldOut
from pydantic import BaseModel
from topics import cancellations, charges, order_of, orders, payments, stock, warehouse

from reliamq import Saga, SagaContext


class Checkout(BaseModel):
    placed: OrderPlaced
    status: str = "reserving"


class PaymentOverdue(BaseModel):
    """The timeout for the payment."""


checkout = Saga("checkout", Checkout)


@checkout.start(orders, id=order_of)
def place(event: OrderPlaced, saga: SagaContext) -> Checkout:
    saga.send(warehouse, Reserve(order=event.order, article=event.article))
    return Checkout(placed=event)


@checkout.on(stock, id=order_of)
def charge(reply: Reserved | SoldOut, state: Checkout, saga: SagaContext) -> None:
    if isinstance(reply, SoldOut):
        undo("the article is sold out", state, saga)
    else:
        command = Charge(order=reply.order, cents=state.placed.cents, card=state.placed.card)
        saga.send(charges, command)
        saga.set_timeout(PaymentOverdue(), state.placed.pay_within)
        state.status = "charging"


@checkout.on(payments, id=order_of)
def ship(reply: Paid | Declined, state: Checkout, saga: SagaContext) -> None:
    if isinstance(reply, Declined):
        undo("the card was declined", state, saga)
    else:
        saga.send(warehouse, Ship(order=reply.order))
        state.status = "shipped"
        saga.complete()


@checkout.on(cancellations, id=order_of)
def cancel(request: Cancel, state: Checkout, saga: SagaContext) -> None:
    undo("the customer asked for it", state, saga)


@checkout.timeout
def expire(timeout: PaymentOverdue, state: Checkout, saga: SagaContext) -> None:
    undo("the payment is overdue", state, saga)


def undo(reason: str, state: Checkout, saga: SagaContext) -> None:
    if state.status == "charging":
        saga.send(warehouse, Release(order=state.placed.order, article=state.placed.article))
    state.status = f"cancelled: {reason}"
    saga.complete()


@checkout.after_completion(stock, id=order_of)
def release_late_reservation(reply: Reserved | SoldOut, state: Checkout, saga: SagaContext) -> None:
    if isinstance(reply, Reserved):
        saga.send(warehouse, Release(order=reply.order, article=state.placed.article))


@checkout.after_completion(payments, id=order_of)
def refund_late_payment(reply: Paid | Declined, state: Checkout, saga: SagaContext) -> None:
    if isinstance(reply, Paid):
        saga.send(charges, Refund(order=reply.order, charge=reply.charge))


@checkout.after_completion(cancellations, id=order_of)
def ignore_late_cancellation(request: Cancel, state: Checkout, saga: SagaContext) -> None:
    """The order is already shipped or cancelled."""
