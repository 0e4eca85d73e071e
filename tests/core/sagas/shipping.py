"""A saga that starts on one topic, and records the order of the changes from another."""

from __future__ import annotations

from collections.abc import Callable

from pydantic import BaseModel

from reliamq import Reliamq, Saga, SagaContext, Settings


class Placed(BaseModel):
    order: int


class Changed(BaseModel):
    order: int
    number: int = 1
    places: int | None = None


class Shipment(BaseModel):
    changes: list[int] = []


def by_order(change: Changed) -> int:
    return change.order


def by_customer(change: Changed) -> str:
    return "customer"


class Shipping:
    def __init__(self, app: Reliamq | None = None, key: Callable[[Changed], int | str] = by_order) -> None:
        self.app = app or Reliamq(Settings(broker="memory://shipping"))
        self.orders = self.app.topic("orders", Placed, key=lambda placed: placed.order)
        self.changes = self.app.topic("changes", Changed, key=key)
        self.saga = Saga("shipping", Shipment)

        @self.saga.start(self.orders, id=lambda placed: placed.order)
        def place(placed: Placed, saga: SagaContext) -> Shipment:
            return Shipment()

        @self.saga.on(self.changes, id=by_order)
        def change(changed: Changed, state: Shipment, saga: SagaContext) -> None:
            state.changes.append(changed.number)
            if changed.places is not None:
                saga.send(self.orders, Placed(order=changed.places))

        self.app.include_saga(self.saga)

    async def applied(self, order: int, tenant: str | None = None) -> list[int]:
        instance = await self.saga.load(order, tenant=tenant)
        return [] if instance is None else instance.state.changes
