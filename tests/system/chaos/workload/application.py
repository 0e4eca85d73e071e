"""Topics and handlers, with sessions and with each native driver. Each handler records its effect."""

import time

import anyio
import asyncpg
import psycopg
from pydantic import BaseModel
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from reliamq import Batch, Reliamq, outbox
from reliamq.schedules import ScheduledRun
from tests.support.load import RATE
from tests.system.chaos.workload.streams import SCHEDULE_SECONDS, append_record

WORK_SECONDS = 0.02
"""Keeps a transaction open long enough for a fault to hit it."""

INSERT_EFFECT = text("INSERT INTO effects (stream, number, key, at) VALUES (:stream, :number, :key, :at)")
INSERT_EFFECT_ASYNCPG = "INSERT INTO effects (stream, number, key, at) VALUES ($1, $2, $3, $4)"
INSERT_EFFECT_PSYCOPG = "INSERT INTO effects (stream, number, key, at) VALUES (%(stream)s, %(number)s, %(key)s, %(at)s)"


class Event(BaseModel):
    number: int
    key: str


class Reminder(Event):
    stream: str


app = Reliamq()
orders = app.topic("orders", Event, key=lambda event: event.key)
invoices = app.topic("invoices", Event, key=lambda event: event.key)
clicks = app.topic("clicks", Event, key=lambda event: event.key)
reminders = app.topic("reminders", Reminder)
prepaid = app.topic("prepaid", Event, key=lambda event: event.key) if RATE else None


def effect(stream, number, key):
    return {"stream": stream, "number": number, "key": key, "at": time.monotonic()}


@app.handler(orders, group="accounting", effects="transaction")
async def book(order: Event, session: AsyncSession) -> None:
    await session.execute(INSERT_EFFECT, effect("transaction", order.number, order.key))
    await anyio.sleep(WORK_SECONDS)


@app.handler(orders, group="reporting", effects="transaction", batch=Batch())
async def report(batch: list[Event], session: AsyncSession) -> None:
    await session.execute(INSERT_EFFECT, [effect("batch", order.number, order.key) for order in batch])


@app.handler(orders, group="billing", effects="transaction")
async def bill(order: Event, connection: asyncpg.Connection) -> None:
    await connection.execute(INSERT_EFFECT_ASYNCPG, *effect("asyncpg", order.number, order.key).values())
    await anyio.sleep(WORK_SECONDS)

    # After a restore of the database, the handler adds the message again. Its id lets the inbox skip the second copy.
    await outbox.insert_async(connection, invoices, order, id=f"invoice-{order.number}", ignore_duplicate=True)


@app.handler(invoices, group="archive", effects="transaction", batch=Batch())
async def archive(batch: list[Event], connection: psycopg.AsyncConnection) -> None:
    rows = [effect("psycopg-batch", invoice.number, invoice.key) for invoice in batch]
    async with connection.cursor() as cursor:
        await cursor.executemany(INSERT_EFFECT_PSYCOPG, rows)
    await anyio.sleep(WORK_SECONDS)


@app.handler(orders, group="shipping", effects="transaction")
def ship(order: Event, connection: psycopg.Connection) -> None:
    connection.execute(INSERT_EFFECT_PSYCOPG, effect("psycopg-sync", order.number, order.key))
    time.sleep(WORK_SECONDS)


@app.handler(orders, group="mail", effects="lease")
async def send_mail(order: Event) -> None:
    append_record("external-effects", "lease", order.number, order.key)


@app.handler(clicks, group="analytics", effects="transaction")
def count_click(click: Event, session: Session) -> None:
    session.execute(INSERT_EFFECT, effect("direct", click.number, click.key))
    time.sleep(WORK_SECONDS)


@app.handler(reminders, group="reminding", effects="transaction")
async def remind(reminder: Reminder, session: AsyncSession) -> None:
    await session.execute(INSERT_EFFECT, effect(reminder.stream, reminder.number, reminder.key))


if RATE:

    @app.handler(prepaid, group="fulfillment", effects="transaction")
    async def fulfill(order: Event, connection: asyncpg.Connection) -> None:
        await connection.execute(INSERT_EFFECT_ASYNCPG, *effect("prepaid", order.number, order.key).values())


@app.every(f"*/{SCHEDULE_SECONDS} * * * * *", missed="all")
async def tick(run: ScheduledRun, session: AsyncSession) -> None:
    await session.execute(INSERT_EFFECT, effect("schedule", int(run.due_at.timestamp()), ""))
