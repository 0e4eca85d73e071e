"""Transactions that add more keys than PostgreSQL's lock table can hold."""

from __future__ import annotations

import asyncio

import pytest
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession

from reliamq import outbox
from tests.support.connections import transaction, wait_for_blocked
from tests.support.outbox import Order, add, insert_now, orders

pytestmark = [pytest.mark.anyio, pytest.mark.full, pytest.mark.parametrize("database", ["psycopg"], indirect=True)]
MAX_LOCKS = 1_600
"""1,000 keys, and 256 groups in two lock modes."""


def order(key: int, number: int = 0) -> Order:
    return Order(account=f"key-{key}", number=number)


async def add_in_flushes(session: AsyncSession, keys: range) -> None:
    for start in range(keys.start, keys.stop, 500):
        outbox.add_all(session, orders, map(order, range(start, min(start + 500, keys.stop))))
        await session.run_sync(insert_now)


async def advisory_locks(engine: AsyncEngine) -> int:
    query = "SELECT count(*) FROM pg_locks JOIN pg_database d ON d.oid = database WHERE locktype = 'advisory' AND "
    async with engine.connect() as connection:
        return int(await connection.scalar(text(query + "datname = current_database()")) or 0)


@pytest.mark.parametrize("kind", ["dbapi", "asyncpg"])
@pytest.mark.parametrize("keys", [2_000, pytest.param(20_000, marks=pytest.mark.soak)])
async def test_single_inserts_hold_a_bounded_number_of_locks(
    engine: AsyncEngine, database: str, kind: str, keys: int
) -> None:
    async with transaction(kind, engine, database) as bulk:
        for key in range(keys):
            await bulk.add(orders, order(key))

        assert await advisory_locks(engine) < MAX_LOCKS


async def test_repeated_flushes_add_20000_keys_and_keep_each_locked(engine: AsyncEngine) -> None:
    """O3"""
    async with AsyncSession(engine) as bulk, bulk.begin():
        await add_in_flushes(bulk, range(20_000))
        assert await advisory_locks(engine) < MAX_LOCKS

        adding = asyncio.create_task(add(engine, ("key-19999", 1)))
        await wait_for_blocked(engine)
    await adding


async def test_a_writer_that_waits_for_a_key_does_not_deadlock_a_bulk_transaction(engine: AsyncEngine) -> None:
    async with AsyncSession(engine) as bulk, bulk.begin():
        await add_in_flushes(bulk, range(10))
        adding = asyncio.create_task(add(engine, ("key-0", 1)))
        await wait_for_blocked(engine)

        await add_in_flushes(bulk, range(10, 3_000))
    await adding


async def test_the_next_transaction_on_the_connection_locks_single_keys_again(engine: AsyncEngine) -> None:
    async with engine.connect() as connection, AsyncSession(connection) as session:
        await add_in_flushes(session, range(1_500))
        await session.commit()

        await add_in_flushes(session, range(1))
        assert await advisory_locks(engine) == 2
