"""A small application for the tests of the test harness."""

from dataclasses import dataclass, field
from datetime import timedelta

import sqlalchemy as sa
from pydantic import BaseModel
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import Backoff, Reliamq, Settings, outbox

metadata = sa.MetaData()
booked = sa.Table("booked", metadata, sa.Column("number", sa.Integer))


class Order(BaseModel):
    number: int
    account: str = "ada"


class Booked(BaseModel):
    number: int


@dataclass
class Mailer:
    """A fake. `failures` has the number of remaining failures for each order."""

    failures: dict[int, int] = field(default_factory=dict)
    sent: list[int] = field(default_factory=list)

    def send(self, number: int) -> None:
        if self.failures.get(number):
            self.failures[number] -= 1
            raise ConnectionError(f"no mail for {number}")
        self.sent.append(number)


def real_mailer() -> Mailer:
    raise AssertionError("a test must not create the real mailer")


class Shop:
    """Books orders and sends mails. `blocking_retries` makes later orders of an account wait for a mail's retry."""

    def __init__(self, *, blocking_retries: bool = True, **settings: object) -> None:
        self.app = app = Reliamq(Settings(**settings))
        self.orders = app.topic("orders", Order, key=lambda order: order.account, durability="replicated")
        self.bookings = bookings = app.topic("bookings", Booked)
        app.provide(Mailer, real_mailer)
        up_to = timedelta.max if blocking_retries else timedelta(0)
        retry = Backoff(attempts=3, first=timedelta(minutes=1), factor=2, jitter=0, keep_order_up_to=up_to)

        @app.handler(self.orders, group="books", effects="transaction")
        async def book(order: Order, session: AsyncSession) -> None:
            await session.execute(booked.insert().values(number=order.number))
            outbox.add(session, bookings, Booked(number=order.number))

        @app.handler(self.orders, group="mail", effects="repeatable", retry=retry)
        async def mail(order: Order, mailer: Mailer) -> None:
            mailer.send(order.number)

    async def booked(self) -> list[int]:
        async with self.app.transaction() as session:
            return sorted(await session.scalars(booked.select()))
