"""An application that books orders in batches. One order always fails, and `SERVICE_DIES` kills the process."""

from __future__ import annotations

import os
from datetime import timedelta

from sqlalchemy import event, text
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import Backoff, Batch, Reliamq
from tests.support.broker_app import Order

POISON = 250
app = Reliamq()
orders = app.topic(os.environ.get("SERVICE_TOPIC", "orders"), Order, key=lambda order: order.account)
retry = Backoff(attempts=8, first=timedelta(milliseconds=10), ceiling=timedelta(milliseconds=10))


@app.handler(orders, group="g", effects="transaction", retry=retry, batch=Batch(500, timedelta(seconds=0.5)))
async def book(batch: list[Order], session: AsyncSession) -> None:
    os.write(1, b"%d\n" % len(batch))
    await session.execute(text("INSERT INTO booked VALUES (:number)"), [{"number": order.number} for order in batch])
    if any(order.number == POISON for order in batch):
        raise ValueError("poison")
    when, _, number = os.environ.get("SERVICE_DIES", "never").partition(" ")
    if number and any(order.number == int(number) for order in batch):
        event.listen(session.sync_session, when, lambda _: os.kill(os.getpid(), 9))
