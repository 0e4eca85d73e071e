"""Programs that worked on 0.3 and failed on 0.4. Each prints its result, which must be the same today."""

import asyncio
import json
import sys
import tempfile
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace

import anyio
import psycopg
from pydantic import BaseModel
from sqlalchemy import make_url, text
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import Backoff, Delivery, Plain, Reliamq, Settings
from reliamq.serializers import Protobuf
from tests.core.serializers.protos import PAYMENT, Proto
from tests.support.waiting import eventually

IDLE_SECONDS = 17
"""Longer than a pool keeps its unused connections."""
MESSAGES = 20
SECOND_MESSAGE_OF_SCHEMA = b"\0\0\0\0\1\2\2"
"""Confluent's prefix with the schema id 1, and the message indexes [1]."""


class Order(BaseModel):
    number: int
    account: str = "ada"


@dataclass
class Prices:
    cents: int


def create_app(folder, database=None):
    return Reliamq(Settings(broker=f"embedded:///{folder}/broker.db", database=database))


async def work_off(app):
    """Run a worker until it has handled or dead-lettered every message."""

    async def is_idle():
        return not any(group.unfinished for group in (await app.status()).groups)

    stop = anyio.Event()
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(app.run_worker, stop)
        await eventually(is_idle)
        stop.set()


async def refused_logins(folder, database, admin):
    """Count the requests that succeed while the server accepts no new connection, after a quiet time."""
    app = create_app(folder, database)

    async def request():
        async with app.transaction() as session:
            await session.execute(text("SELECT pg_sleep(0.1)"))

    async def send_four():
        return (await asyncio.gather(*(request() for _ in range(4)), return_exceptions=True)).count(None)

    async with app, await psycopg.AsyncConnection.connect(admin, autocommit=True) as connection:
        await send_four()
        await anyio.sleep(IDLE_SECONDS)
        await connection.execute(f"ALTER ROLE {make_url(database).username} NOLOGIN")
        return sum([await send_four() for _ in range(10)])


async def key_lookup(folder):
    """Count the handled messages and the lookups of a worker, in which the key function would time out."""
    handled = []
    lookups = []

    def look_up(order):
        lookups.append(order)
        raise TimeoutError("only publishers can reach the accounts")

    worker = create_app(folder)

    @worker.handler(worker.topic("orders", Order, key=look_up), group="billing", effects="repeatable")
    async def bill(order: Order) -> None:
        handled.append(order)

    publisher = create_app(folder)
    orders = publisher.topic("orders", Order, key=lambda order: order.account, groups=["billing"])
    async with publisher:
        for number in range(MESSAGES):
            await orders.publish(Order(number=number))

    async with worker:
        await work_off(worker)
    return {"handled": len(handled), "lookups": len(lookups)}


async def trimmed_proto_file(folder):
    """Read the second message of the producer's file with a class from a file that has only this message."""
    app = create_app(folder)
    model = Proto(PAYMENT)["Payment"]
    payments = app.topic("payments", model, serializer=Protobuf(registry=False), foreign=Plain())
    handled = []

    @app.handler(payments, group="ledger", effects="repeatable", retry=Backoff(attempts=1))
    async def book(payment: model) -> None:
        handled.append(payment.cents)

    body = SECOND_MESSAGE_OF_SCHEMA + model(account="ada", cents=50).SerializeToString()
    async with app:
        await app.publish(replace(Delivery().message, topic="payments", type="", body=body))
        await work_off(app)
    return handled


async def optional_session(folder):
    """Use a context manager provider that has an optional session, and only reads."""
    app = create_app(folder, f"sqlite:///{folder}/shop.db")
    orders = app.topic("orders", Order)
    events = []

    @asynccontextmanager
    async def load_prices(session: AsyncSession | None = None):
        events.append("entered")
        yield Prices(50)
        events.append("left")

    app.provide(Prices, load_prices)

    @app.handler(orders, group="billing", effects="transaction")
    async def bill(order: Order, session: AsyncSession, prices: Prices) -> None:
        events.append(prices.cents)

    async with app:
        for number in range(2):
            await orders.publish(Order(number=number))
        await work_off(app)
    return events


if __name__ == "__main__":
    name, *arguments = json.load(sys.stdin)
    with tempfile.TemporaryDirectory() as folder:
        json.dump(anyio.run(globals()[name], folder, *arguments), sys.stdout)
