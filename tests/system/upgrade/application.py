"""An application that runs unchanged on the released version and on today's; the environment configures it.

It uses only public names. The database records each order and each effect, so that a test can compare them.
"""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from datetime import timedelta
from pathlib import Path

import anyio
from pydantic import BaseModel
from sqlalchemy import Column, Integer, MetaData, String, Table, insert, select, update
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine, AsyncSession

import reliamq
from reliamq import Backoff, DeadLetter, Delivery, FencingToken, Reliamq, RetryAfter, Unconfirmed, outbox
from reliamq.topics import Topic
from tests.system.upgrade.released import TODAY

__all__ = ["GROUPS", "LATE", "SHARED", "VERSION", "Order", "Shop", "accounts", "effect_of", "effects", "tables"]

GROUPS = ("books", "mail", "archive")
"""`mail` has external effects, and the others have transactional effects."""
SHARED = tuple(f"shared {number}" for number in range(12))
"""Accounts for which every process places orders. They cover all four partitions on each broker."""
PACKAGE = Path(reliamq.__file__).parent
VERSION = "today" if PACKAGE.is_relative_to(TODAY) else PACKAGE.parents[1].name
"""``today``, or the commit after which the folder of a released source is named."""
LATE = timedelta(seconds=float(os.environ.get("UPGRADE_LATE", 31)))
"""A retry with a delay above 30 s moves out of its partition."""
SOON = timedelta(seconds=3)
MANY_ATTEMPTS = Backoff(attempts=1000)

tables = MetaData()
accounts = Table(
    "accounts",
    tables,
    Column("name", String(100), primary_key=True),
    Column("last", Integer, nullable=False, comment="The number of its newest order"),
)
effects = Table(
    "effects",
    tables,
    Column("place", Integer, primary_key=True, autoincrement=True),
    Column("for_group", String(20), nullable=False),
    Column("account", String(100), nullable=False),
    Column("number", Integer, nullable=False),
    Column("attempt", Integer, nullable=False),
    Column("version", String(20), nullable=False),
    Column("process", Integer, nullable=False),
    Column("connection", String(30), comment="The class of the handler's native connection, if it has one"),
    Column("message", String(100), comment="The id of the message, for an effect outside the handler's transaction"),
)


class Order(BaseModel):
    """The handlers of the process `fails_in` fail, in the way that the account's name selects."""

    account: str
    number: int
    fails_in: str = ""


class Shop:
    """The application in the process with this name, with handlers for these groups."""

    def __init__(self, topic: str, engine: AsyncEngine, process: str, groups: Sequence[str] = GROUPS) -> None:
        self.app = Reliamq()
        self.process = process
        self.groups = groups
        self._engine = engine
        self.failed = set[tuple[str, str]]()
        self.orders = self.topic(topic)
        self.handle(self.orders)

    def topic(self, name: str, groups: Sequence[str] = GROUPS) -> Topic[Order]:
        """A topic of orders that is declared for these groups."""
        return self.app.topic(name, Order, key=lambda order: order.account, groups=groups)

    def handle(self, topic: Topic[Order]) -> None:
        """Register a handler for each group, which writes down its effect."""

        async def mail(order: Order, token: FencingToken, delivery: Delivery) -> None:
            self._fail_if_requested(order, delivery)
            effect = {**effect_of(order, delivery), "message": delivery.message.id}
            async with self._engine.begin() as elsewhere:
                await elsewhere.execute(insert(effects).values(effect))

        for group in self.groups:
            if group == "mail":
                self.app.handler(topic, group=group, effects="lease", retry=MANY_ATTEMPTS)(mail)
            else:
                self.app.handler(topic, group=group, effects="transaction", retry=MANY_ATTEMPTS)(self._bookkeeper())

    def _bookkeeper(self) -> Callable[..., object]:
        """Return the handler of the transactional groups."""

        async def book(order: Order, session: AsyncSession, delivery: Delivery) -> None:
            self._fail_if_requested(order, delivery)
            await session.execute(insert(effects).values(effect_of(order, delivery)))

        return book

    def _fail_if_requested(self, order: Order, delivery: Delivery) -> None:
        if order.fails_in != self.process:
            return
        self.failed.add((delivery.group, order.account))
        if order.account == "dead":
            raise DeadLetter("not by this version")
        is_non_blocking = order.account == "late"
        raise RetryAfter(LATE if is_non_blocking else SOON, keep_order=not is_non_blocking)

    async def place(self, account: str, fails_in: str = "", topic: Topic[Order] | None = None) -> None:
        """Add an order to the outbox, in the transaction that counts it."""
        async with AsyncSession(self._engine) as session, session.begin():
            number = await _next(await session.connection(), account)
            outbox.add(session, topic or self.orders, Order(account=account, number=number, fails_in=fails_in))

    async def publish(self, account: str) -> None:
        """Publish an order until it is confirmed, and then count it. The account has no other publisher."""
        async with self._engine.connect() as connection:
            last = await connection.scalar(select(accounts.c.last).where(accounts.c.name == account))
        order, message_id = Order(account=account, number=(last or 0) + 1), None
        while True:
            try:
                await self.orders.publish(order, id=message_id)
            except Unconfirmed as error:
                message_id = error.message_id
            else:
                break
        async with self._engine.begin() as connection:
            await _next(connection, account)

    @asynccontextmanager
    async def working(self) -> AsyncIterator[None]:
        """Run a worker and a relay until the block ends."""
        stop = anyio.Event()
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(self.app.run_worker, stop)
            tasks.start_soon(self.app.run_relay, stop)
            yield
            stop.set()


async def _next(connection: AsyncConnection, account: str) -> int:
    """Return the account's next order number, and lock the account until the transaction ends."""
    mine = accounts.c.name == account
    last = select(accounts.c.last).where(mine)
    # An UPDATE that finds no row locks a gap on MariaDB, and two processes with new accounts would deadlock
    if account not in (*SHARED, "soon") and await connection.scalar(last) is None:
        await connection.execute(insert(accounts).values(name=account, last=0))
    await connection.execute(update(accounts).where(mine).values(last=accounts.c.last + 1))
    return (await connection.execute(last)).scalar_one()


def effect_of(order: Order, delivery: Delivery) -> dict[str, object]:
    """Return the row that records an order's effect in this process."""
    return {
        "for_group": delivery.group,
        "account": order.account,
        "number": order.number,
        "attempt": delivery.attempt,
        "version": VERSION,
        "process": os.getpid(),
    }
