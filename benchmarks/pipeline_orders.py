"""The quickstart's application with a row for each order and each payment, for ``benchmarks.pipeline``.

Run as a program, it reads a number of seconds from each line, places orders for so long, and prints how many.
If the environment has the variable ``BATCH``, many effects share a commit.
"""

from __future__ import annotations

import itertools
import os
import sys
import time

import anyio
from pydantic import BaseModel
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import Batch, Reliamq, outbox
from reliamq.database import open_engine

PLACE = text("INSERT INTO orders VALUES (:order, :account, :amount)")
PAY = text("INSERT INTO payments VALUES (:order, :account, :amount)")


class OrderPlaced(BaseModel):
    order: int
    account: str
    amount: int


app = Reliamq()
orders = app.topic("orders", OrderPlaced, key=lambda order: order.account)


async def place_order(session: AsyncSession, order: OrderPlaced) -> None:
    await session.execute(PLACE, order.model_dump())
    outbox.add(session, orders, order)


@app.handler(orders, group="accounting", effects="transaction", batch=Batch() if "BATCH" in os.environ else None)
async def apply_order(order: OrderPlaced, session: AsyncSession) -> None:
    await session.execute(PAY, order.model_dump())


async def main() -> None:
    numbers = itertools.count(1)
    async with open_engine(str(app.settings.database)) as engine:
        for seconds in sys.stdin:
            ends, placed = time.monotonic() + float(seconds), 0
            while not placed or time.monotonic() < ends:
                number, placed = next(numbers), placed + 1
                async with AsyncSession(engine) as session, session.begin():
                    await place_order(session, OrderPlaced(order=number, account=f"account-{number % 1000}", amount=5))
            print(placed, flush=True)


if __name__ == "__main__":
    anyio.run(main)
