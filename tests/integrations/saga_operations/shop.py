"""An application with a checkout saga, and ways to create its instances."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import timedelta
from typing import Any

import anyio
from pydantic import BaseModel
from sqlalchemy import insert

from reliamq import Reliamq, Saga, SagaContext, Settings, Tenant, outbox
from reliamq.app import Internals
from reliamq.sagas.tables import saga_tables
from tests.support.waiting import eventually


class OrderPlaced(BaseModel):
    order: str
    cents: int = 2500


class Charge(BaseModel):
    order: str


class Paid(BaseModel):
    order: str
    charge: str


class PaymentOverdue(BaseModel):
    pass


class Checkout(BaseModel):
    order: str
    cents: int
    charge: str | None = None


def create_app(
    settings: Settings | None = None, *, tenants: Sequence[Tenant] | None = None, sensitive: bool = False
) -> Reliamq:
    app = Reliamq(settings, tenants=None if tenants is None else lambda: tenants)
    orders = app.topic("orders", OrderPlaced)
    charges = app.topic("charges", Charge, groups=["payments"])
    payments = app.topic("payments", Paid, sensitive=sensitive)
    checkout = Saga("checkout", Checkout)

    @checkout.start(orders, id=lambda order: order.order)
    def place(order: OrderPlaced, saga: SagaContext) -> Checkout:
        saga.send(charges, Charge(order=order.order))
        saga.set_timeout(PaymentOverdue(), timedelta(minutes=15))
        return Checkout(order=order.order, cents=order.cents)

    @checkout.on(payments, id=lambda payment: payment.order)
    def paid(payment: Paid, state: Checkout, saga: SagaContext) -> None:
        state.charge = payment.charge
        saga.complete()

    @checkout.timeout
    def overdue(timeout: PaymentOverdue, state: Checkout, saga: SagaContext) -> None:
        saga.complete()

    app.include_saga(checkout)
    return app


async def check_out(app: Reliamq, *, unpaid: Sequence[str], paid: Sequence[str], tenant: str | None = None) -> None:
    """Run the saga with a worker and a relay, for one order after another."""
    checkout = Internals(app).sagas["checkout"]

    async def deliver(topic: str, model: OrderPlaced | Paid, message_id: str) -> None:
        async with app.transaction(tenant=tenant) as session:
            outbox.add(session, app.topics[topic], model, id=message_id)

        async def is_handled() -> bool:
            instance = await checkout.load(model.order, tenant=tenant)
            return instance is not None and instance.is_completed == isinstance(model, Paid)

        await eventually(is_handled)

    stop = anyio.Event()
    async with app, anyio.create_task_group() as tasks:
        tasks.start_soon(app.run_worker, stop)
        tasks.start_soon(app.run_relay, stop)
        for order in (*unpaid, *paid):
            await deliver("orders", OrderPlaced(order=order), f"order-{order}")
        for order in paid:
            await deliver("payments", Paid(order=order, charge="ch_secret"), f"payment-{order}")
        stop.set()


def row(instance_id: str, started_at: float, **columns: object) -> dict[str, Any]:
    """Return the row of an instance, which is open unless it has `completed_at`."""
    return {
        "name": "checkout",
        "id": instance_id,
        "state": "{}",
        "version": 1,
        "timeouts": "{}",
        "steps": 1,
        "is_completed": "completed_at" in columns,
        "started_at": started_at,
        "updated_at": started_at,
        "completed_at": None,
        **columns,
    }


async def store(app: Reliamq, *rows: dict[str, Any], tenant: str | None = None) -> None:
    async with app, app.transaction(tenant=tenant) as session:
        await session.execute(insert(saga_tables(app.settings.tables).instance), list(rows))
