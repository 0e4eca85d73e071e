"""``effects="transaction"`` on PostgreSQL, beside one commit for each message by hand.

Each message inserts its id and one row, through SQLAlchemy's async session and asyncpg, on a server with `fsync` on. In
the baselines without reliamq ("by hand"), the models are already in memory, and either one task or 16 tasks commit once
per message. reliamq consumes a backlog from the embedded broker with its default settings, and the time runs until the
last commit.

    python -m benchmarks.transactions [--quick]
"""

from __future__ import annotations

import asyncio
import statistics
import sys
import tempfile
import time
import uuid
from collections.abc import Awaitable, Callable, Sequence
from functools import partial

import anyio
from sqlalchemy import event, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from tests.support.servers.postgresql import run_postgresql

from benchmarks.core import ORDERS
from benchmarks.orders import Order
from reliamq import Batch, Reliamq
from reliamq.database.urls import read_url
from reliamq.settings import Settings

TABLES = (
    "CREATE TABLE booked (number int, account text, amount int)",
    "CREATE TABLE seen (id text PRIMARY KEY)",
)
BOOK, SEE = text("INSERT INTO booked VALUES (:number, :account, :amount)"), text("INSERT INTO seen VALUES (:id)")
BY_HAND = ("by hand", "by hand in 16 tasks")


def row_of(order: Order) -> dict[str, object]:
    return {"number": order.number, "account": order.account, "amount": order.amount}


async def by_hand(tasks: int, url: str, orders: Sequence[Order]) -> float:
    """Return the messages a second."""
    engine = create_async_engine(read_url(url, is_async=True), pool_size=tasks)

    async def work(some: Sequence[Order]) -> None:
        for order in some:
            async with AsyncSession(engine) as session, session.begin():
                await session.execute(SEE, {"id": str(uuid.uuid4())})
                await session.execute(BOOK, row_of(order))

    await asyncio.gather(*[work(orders[:2]) for _ in range(tasks)])  # connections are made
    began = time.perf_counter()
    await asyncio.gather(*[work(orders[first::tasks]) for first in range(tasks)])
    seconds = time.perf_counter() - began
    await engine.dispose()
    return len(orders) / seconds


class Commits:
    """Notes when messages are committed.  The first fifth is not counted, because connections are made meanwhile."""

    def __init__(self, messages: int) -> None:
        self._messages, self._done, self._marks = messages, 0, list[tuple[float, int]]()
        self.finished = asyncio.Event()

    def expect(self, session: AsyncSession, messages: int) -> None:
        if "messages" not in session.info:
            event.listen(session.sync_session, "after_commit", lambda plain: self._note(plain.info["messages"]))
        session.info["messages"] = session.info.get("messages", 0) + messages

    def _note(self, messages: int) -> None:
        self._done += messages
        if self._done * 5 >= self._messages:
            self._marks.append((time.perf_counter(), self._done))
        if self._done >= self._messages:
            self.finished.set()

    @property
    def rate(self) -> float:
        (began, before), (ended, after) = self._marks[0], self._marks[-1]
        return (after - before) / (ended - began)


async def ours(takes_list: bool, batch: Batch | None, url: str, orders: Sequence[Order]) -> float:
    """Return the messages a second."""
    commits, stop = Commits(len(orders)), anyio.Event()

    async def book(order: Order, session: AsyncSession) -> None:
        await session.execute(BOOK, row_of(order))
        commits.expect(session, 1)

    async def book_all(some: list[Order], session: AsyncSession) -> None:
        await session.execute(BOOK, [row_of(order) for order in some])
        commits.expect(session, len(some))

    with tempfile.TemporaryDirectory() as folder:
        app = Reliamq(Settings(broker=f"embedded:///{folder}/broker.db", database=url))
        topic = app.topic("orders", Order, key=lambda order: order.account)
        app.handler(topic, group="g", effects="transaction", batch=batch)(book_all if takes_list else book)
        async with app, anyio.create_task_group() as tasks:
            for first in range(0, len(orders), 1000):
                await asyncio.gather(*map(topic.publish, orders[first : first + 1000]))
            tasks.start_soon(app.run_worker, stop)
            await commits.finished.wait()
            stop.set()
    return commits.rate


CONTESTANTS: dict[str, tuple[Callable[[str, Sequence[Order]], Awaitable[float]], int]] = {
    BY_HAND[0]: (partial(by_hand, 1), 1_500),
    "a commit each": (partial(ours, False, None), 1_500),
    "batch=Batch(), a call each": (partial(ours, False, Batch()), 8_000),
    BY_HAND[1]: (partial(by_hand, 16), 1_500),
    "batch=Batch(), a list": (partial(ours, True, Batch()), 16_000),
}
"""Each with its number of messages, for a second or two."""


async def rates(url: str, rounds: int, part: int) -> dict[str, list[float]]:
    """Return the messages a second of each contestant in each round.  part: by what their numbers are divided."""
    engine = create_async_engine(read_url(url, is_async=True))
    async with engine.begin() as connection:
        for table in TABLES:
            await connection.exec_driver_sql(table)
    await engine.dispose()
    found: dict[str, list[float]] = {name: [] for name in CONTESTANTS}
    for turn in range(rounds):
        for name in reversed(CONTESTANTS) if turn % 2 else CONTESTANTS:
            contestant, messages = CONTESTANTS[name]
            found[name].append(await contestant(url, ORDERS[: messages // part]))
    return found


def measure(quick: bool = False) -> dict[str, list[float]]:
    with run_postgresql(fsync="on") as server, server.fresh_database() as url:
        found = anyio.run(rates, url, *((1, 2) if quick else (3, 2)))
    figures = {f"{name}: messages a second": values for name, values in found.items()}
    for name in [name for name in found if name not in BY_HAND]:
        for other in BY_HAND:
            figures[f"{name}: times {other}"] = [a / b for a, b in zip(found[name], found[other], strict=True)]
    return figures


if __name__ == "__main__":
    for label, values in measure("--quick" in sys.argv).items():
        print(f"{label:64} {statistics.median(values):10,.2f}   ({min(values):,.2f} to {max(values):,.2f})")
