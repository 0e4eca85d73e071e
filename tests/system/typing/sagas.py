"""Sagas; checked by mypy and by pyright, never run. Both fail on a comment that hides no error."""

from collections.abc import Callable
from datetime import timedelta
from typing import assert_type

from pydantic import BaseModel

from reliamq import Reliamq, Saga, SagaContext, SagaInstance, Topic


class Placed(BaseModel):
    order: int
    weight: float


class Paid(BaseModel):
    order: int


class Declined(BaseModel):
    order: int


class Checkout(BaseModel):
    is_paid: bool = False


orders = Topic("orders", Placed)
payments = Topic("payments", Paid, Declined)
checkout = Saga("checkout", Checkout)
assert_type(checkout, Saga[Checkout])
Reliamq().include_saga(checkout)


@checkout.start(orders, id=lambda order: order.order)
def place(order: Placed, saga: SagaContext) -> Checkout:
    saga.send(payments, Paid(order=1))
    saga.send(payments, order)  # type: ignore[misc]  # not one of the topic's models
    saga.set_timeout(order, timedelta(minutes=1))
    saga.set_timeout(order, 60)  # type: ignore[arg-type]
    saga.cancel_timeout(order)  # type: ignore[arg-type]  # it takes the class
    return Checkout()


@checkout.on(payments, id=lambda payment: payment.order)
def paid(payment: Paid, state: Checkout, saga: SagaContext) -> None: ...


@checkout.after_completion(payments, id=lambda payment: payment.order)
def late(payment: Paid | Declined, state: Checkout, saga: SagaContext) -> None: ...


def starts_with_another_state(order: Placed, saga: SagaContext) -> Paid:
    return Paid(order=1)


def takes_another_state(payment: Paid, state: Placed, saga: SagaContext) -> None: ...


def returns_the_state(payment: Paid, state: Checkout, saga: SagaContext) -> Checkout:
    return state


async def is_async(payment: Paid, state: Checkout, saga: SagaContext) -> None: ...


start = checkout.start(orders, id=lambda order: order.order)
on = checkout.on(payments, id=lambda payment: payment.order)
assert_type(on(paid), Callable[[Paid, Checkout, SagaContext], None])
start(starts_with_another_state)  # type: ignore[arg-type]
on(takes_another_state)  # type: ignore[arg-type]
on(returns_the_state)  # type: ignore[arg-type]
on(is_async)  # type: ignore[arg-type]
checkout.timeout(takes_another_state)  # type: ignore[arg-type]
checkout.start(orders, id=lambda order: order.number)  # type: ignore[attr-defined]
checkout.start(orders, id=lambda order: order.weight)  # type: ignore[arg-type, return-value]


async def read() -> None:
    assert_type(await checkout.load(7), SagaInstance[Checkout] | None)
