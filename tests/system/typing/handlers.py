"""Handlers with unions and per-message dependencies; checked by mypy, never run."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Protocol, assert_type, runtime_checkable

from pydantic import BaseModel
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import Delivery, Reliamq


class Placed(BaseModel):
    order: int


class Paid(BaseModel):
    order: int


type Event = Placed | Paid


@runtime_checkable
class Books(Protocol):
    def add(self, event: Event) -> None: ...


@dataclass
class Ledger:
    session: AsyncSession

    def add(self, event: Event) -> None: ...


async def create_ledger(session: AsyncSession, delivery: Delivery) -> Ledger:
    return Ledger(session)


@asynccontextmanager
async def open_ledger(session: AsyncSession) -> AsyncIterator[Ledger]:
    yield Ledger(session)


def count_attempts(delivery: Delivery) -> int:
    return delivery.attempt


app = Reliamq()
orders = app.topic("orders", Placed, Paid, key=lambda event: event.order)
app.provide(Ledger, Ledger)
app.provide(Ledger, create_ledger)
app.provide(Ledger, open_ledger)
app.provide(Books, Ledger)
app.provide(Books, open_ledger)
app.provide(Ledger, count_attempts)  # type: ignore[arg-type]  # it builds another type


@app.handler(orders, group="books", effects="transaction")
async def book(event: Placed | Paid, ledger: Ledger) -> None:
    ledger.add(event)


@app.handler(orders, group="statistics", effects="repeatable")
def count(events: list[Event]) -> int:
    return len(events)


assert_type(count([Placed(order=1), Paid(order=1)]), int)
