"""The main job with every kind of transaction. As a program, it places the orders."""

import asyncio
import sys
from importlib.metadata import entry_points

import asyncpg
import psycopg
from pydantic import BaseModel
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from reliamq import Delivery, Reliamq, outbox, sync

KINDS = ("async-session", "session", "asyncpg", "async-psycopg", "psycopg")
ORDERS = 40
FAILURE = "the first attempt of order 0 fails"
PURCHASE = text("INSERT INTO purchase VALUES (:number)")
PAYMENT = text("INSERT INTO payment VALUES (:kind, :number)")

if "opentelemetry.instrumentation.auto_instrumentation" in sys.modules:
    from opentelemetry.instrumentation.sqlalchemy import SQLAlchemyInstrumentor

    SQLAlchemyInstrumentor().instrument(skip_dep_check=True)  # the launcher applies it only up to SQLAlchemy 2.0


class Order(BaseModel):
    number: int


app = Reliamq()
orders = app.topic("orders", Order, key=lambda order: str(order.number % 7))


def fail_once(order: Order, delivery: Delivery) -> None:
    """Make a handler roll back a row that it has written."""
    if order.number == 0 and delivery.attempt == 1:
        raise RuntimeError(FAILURE)


def commits_early(order: Order, delivery: Delivery) -> bool:
    """Return whether a handler tries to commit, which must be refused."""
    return order.number == 1 and delivery.attempt == 1


@app.handler(orders, group="async-session", effects="transaction")
async def pay_in_async_session(order: Order, session: AsyncSession, delivery: Delivery) -> None:
    await session.execute(PAYMENT, {"kind": "async-session", "number": order.number})
    fail_once(order, delivery)
    if commits_early(order, delivery):
        await session.execute(text("COMMIT"))


@app.handler(orders, group="session", effects="transaction")
def pay_in_session(order: Order, session: Session, delivery: Delivery) -> None:
    session.execute(PAYMENT, {"kind": "session", "number": order.number})
    fail_once(order, delivery)
    if commits_early(order, delivery):
        session.execute(text("COMMIT"))


@app.handler(orders, group="asyncpg", effects="transaction")
async def pay_with_asyncpg(order: Order, connection: asyncpg.Connection, delivery: Delivery) -> None:
    await connection.execute("INSERT INTO payment VALUES ('asyncpg', $1)", order.number)
    fail_once(order, delivery)
    if commits_early(order, delivery):
        await connection.execute("COMMIT")


@app.handler(orders, group="async-psycopg", effects="transaction")
async def pay_with_async_psycopg(order: Order, connection: psycopg.AsyncConnection, delivery: Delivery) -> None:
    await connection.execute("INSERT INTO payment VALUES ('async-psycopg', %s)", [order.number])
    fail_once(order, delivery)
    if commits_early(order, delivery):
        await connection.execute("COMMIT")


@app.handler(orders, group="psycopg", effects="transaction")
def pay_with_psycopg(order: Order, connection: psycopg.Connection, delivery: Delivery) -> None:
    connection.execute("INSERT INTO payment VALUES ('psycopg', %s)", [order.number])
    fail_once(order, delivery)
    if commits_early(order, delivery):
        connection.execute("COMMIT")


async def place_async(numbers: range) -> None:
    async with app:
        for number in numbers[0::3]:
            async with app.transaction() as session:
                await session.execute(PURCHASE, {"number": number})
                outbox.add(session, orders, Order(number=number))

        for number in numbers[1::3]:
            async with app.transaction(asyncpg.Connection) as connection:
                await connection.execute("INSERT INTO purchase VALUES ($1)", number)
                await outbox.insert_async(connection, orders, Order(number=number))

        for number in numbers[2::3]:
            async with app.transaction(psycopg.AsyncConnection) as connection:
                await connection.execute("INSERT INTO purchase VALUES (%s)", [number])
                await outbox.insert_async(connection, orders, Order(number=number))


def place(numbers: range) -> None:
    for number in numbers[0::2]:
        with sync.transaction(app) as session:
            session.execute(PURCHASE, {"number": number})
            outbox.add(session, orders, Order(number=number))

    for number in numbers[1::2]:
        with sync.transaction(app, psycopg.Connection) as connection:
            connection.execute("INSERT INTO purchase VALUES (%s)", [number])
            outbox.insert(connection, orders, Order(number=number))


def report_instrumentors() -> None:
    for point in entry_points(group="opentelemetry_instrumentor"):
        if point.module in sys.modules and point.load()().is_instrumented_by_opentelemetry:
            sys.stdout.write(f"instrumented: {point.name}\n")


if __name__ == "__main__":
    asyncio.run(place_async(range(ORDERS // 2)))
    place(range(ORDERS // 2, ORDERS))
    report_instrumentors()
