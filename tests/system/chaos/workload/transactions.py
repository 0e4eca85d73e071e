"""Places an order and its messages in one transaction: with a session, or with one of the native drivers."""

from datetime import timedelta

import anyio.to_thread
import asyncpg
import psycopg
from sqlalchemy import text
from sqlalchemy.exc import SQLAlchemyError

from reliamq import outbox, sync
from tests.system.chaos.workload.application import Reminder, app, orders, prepaid, reminders

DELAY = timedelta(seconds=3)
DATABASE_ERRORS = (
    SQLAlchemyError,
    asyncpg.PostgresError,
    asyncpg.InterfaceError,
    asyncpg.InternalClientError,
    psycopg.Error,
    OSError,
)

# A commit with an unknown outcome may still be running. The lock keeps the next order of its key behind it.
LOCK_KEY = "SELECT pg_advisory_xact_lock(hashtext({}))"
INSERT_ORDER = "INSERT INTO orders VALUES ({}, {})"


class Cancelled(Exception):
    """Rolls an order back. Its messages must have no effect."""


def reminder_of(order):
    return Reminder(stream="delayed-outbox", **order.model_dump())


async def commit_prepaid(order):
    """Commit an order of the additional load, which has one message and one effect."""
    async with app.transaction(asyncpg.Connection) as connection:
        await connection.execute(INSERT_ORDER.format("$1", "$2"), order.number, order.key)
        await outbox.insert_async(connection, prepaid, order)


async def with_session(order, roll_back):
    async with app.transaction() as session:
        await session.execute(text(LOCK_KEY.format(":key")), {"key": order.key})
        await session.execute(text(INSERT_ORDER.format(":number", ":key")), order.model_dump())
        outbox.add(session, orders, order)
        outbox.add(session, reminders, reminder_of(order), delay=DELAY)

        if roll_back:
            await session.flush()
            raise Cancelled


async def with_asyncpg(order, roll_back):
    async with app.transaction(asyncpg.Connection) as connection:
        await connection.execute(LOCK_KEY.format("$1"), order.key)
        await connection.execute(INSERT_ORDER.format("$1", "$2"), order.number, order.key)
        await outbox.insert_async(connection, orders, order)
        await outbox.insert_async(connection, reminders, reminder_of(order), delay=DELAY)

        if roll_back:
            raise Cancelled


async def with_async_psycopg(order, roll_back):
    async with app.transaction(psycopg.AsyncConnection) as connection:
        await connection.execute(LOCK_KEY.format("%s"), [order.key])
        await connection.execute(INSERT_ORDER.format("%s", "%s"), [order.number, order.key])
        await outbox.insert_async(connection, orders, order)
        await outbox.insert_async(connection, reminders, reminder_of(order), delay=DELAY)

        if roll_back:
            raise Cancelled


async def with_sync_psycopg(order, roll_back):
    def place():
        with sync.transaction(app, psycopg.Connection) as connection:
            connection.execute(LOCK_KEY.format("%s"), [order.key])
            connection.execute(INSERT_ORDER.format("%s", "%s"), [order.number, order.key])
            outbox.insert(connection, orders, order)
            outbox.insert(connection, reminders, reminder_of(order), delay=DELAY)

            if roll_back:
                raise Cancelled

    await anyio.to_thread.run_sync(place)


TRANSACTIONS = [with_session, with_asyncpg, with_async_psycopg, with_sync_psycopg]
