"""A migration that outdates prepared statements costs one rerun of a handler, and no attempt."""

from __future__ import annotations

import asyncio
from typing import Any

import asyncpg
import pytest

from reliamq import Backoff, Batch
from tests.core.native.conftest import Order
from tests.support.databases import MYSQL
from tests.support.tenants import sql
from tests.support.waiting import eventually

from .conftest import Worker, execute, on_postgresql

pytestmark = pytest.mark.anyio
ACCOUNT = "CREATE TABLE account AS SELECT 7 AS id"
POOL_SIZE = 3


async def read_on_every_connection(worker: Worker) -> int:
    """Prepare and run a query on each connection of the pool, and return how many handler calls that took."""
    calls = []

    async def read(resource: Any) -> None:
        calls.append(resource)
        while len(calls) < POOL_SIZE:
            await execute(resource, "SELECT pg_sleep(0.01)")
        for _ in range(7):  # psycopg prepares a statement at its sixth use
            await execute(resource, "SELECT * FROM account")

    await asyncio.gather(*(worker.handle(read) for _ in range(POOL_SIZE)))
    return len(calls)


@pytest.mark.full
@on_postgresql
async def test_a_new_column_is_a_conflict_that_renews_the_whole_pool(url: str, kind: str) -> None:
    """I4"""
    await sql(url, ACCOUNT)
    async with Worker(url, kind, pool_size=POOL_SIZE).running() as worker:
        await read_on_every_connection(worker)
        await sql(url, "ALTER TABLE account ADD COLUMN note text")

        assert await worker.execute("SELECT * FROM account") == 7
        assert await read_on_every_connection(worker) == POOL_SIZE


@pytest.mark.full
@on_postgresql
async def test_a_changed_composite_type_costs_no_attempt(url: str, kind: str) -> None:
    await sql(url, ACCOUNT)
    async with Worker(url, kind).running() as worker:
        await worker.execute("SELECT account FROM account")
        await sql(url, "ALTER TABLE account ADD COLUMN note text")

        assert await worker.execute("SELECT account FROM account")


@pytest.mark.full
@on_postgresql
async def test_another_unsupported_feature_is_no_conflict(url: str, kind: str) -> None:
    calls = []

    async def fail(resource: Any) -> None:
        calls.append(resource)
        await execute(resource, "SELECT count(*) FROM pg_class FOR UPDATE")

    async with Worker(url, kind).running() as worker:
        with pytest.raises(Exception, match="not allowed with aggregate"):
            await worker.handle(fail)

    assert len(calls) == 1


@pytest.mark.full
@pytest.mark.parametrize("style", ["call", "batch"])
async def test_a_new_column_repeats_no_external_call_and_fails_no_batch(postgresql_url: str, style: str) -> None:
    await sql(postgresql_url, ACCOUNT)
    worker = Worker(postgresql_url, "asyncpg.Connection")
    payments = worker.app.topic("payments", Order)
    calls = []
    rows = []

    async def charge(order: Order) -> int:
        calls.append(order)
        return 1

    async def record(order: Order, result: int, connection: asyncpg.Connection) -> None:
        rows.append(await execute(connection, "SELECT * FROM account"))

    async def record_all(orders: list[Order], connection: asyncpg.Connection) -> None:
        await record(orders[0], 1, connection)

    options, handler = ({"call": charge}, record) if style == "call" else ({"batch": Batch()}, record_all)
    worker.app.handler(payments, group="bank", effects="transaction", retry=Backoff(attempts=1), **options)(handler)

    async with worker.running():
        await worker.execute("SELECT * FROM account")
        await sql(postgresql_url, "ALTER TABLE account ADD COLUMN note text")
        await payments.publish(Order(name="a"))
        assert await eventually(lambda: rows) == [7]

    assert len(calls) == (style == "call")


@pytest.mark.full
async def test_a_widened_parameter_fails_only_once(postgresql_url: str) -> None:
    await sql(postgresql_url, ACCOUNT)
    async with Worker(postgresql_url, "asyncpg.Connection").app as app:

        async def insert(number: int) -> None:
            async with app.transaction(asyncpg.Connection) as connection:
                await connection.execute("INSERT INTO account VALUES ($1)", number)

        await insert(8)
        await sql(postgresql_url, "ALTER TABLE account ALTER id TYPE bigint")
        with pytest.raises(asyncpg.DataError):
            await insert(2**40)
        await insert(2**40)


@pytest.mark.parametrize("driver", [MYSQL])
async def test_a_table_that_mysql_rebuilt_after_the_snapshot_is_a_conflict(url: str) -> None:
    await sql(url, ACCOUNT, "CREATE TABLE other AS SELECT 1 AS id")
    migrations = ["ALTER TABLE account ADD COLUMN note text, ALGORITHM=COPY"]

    async def read(session: Any) -> Any:
        await execute(session, "SELECT * FROM other")
        if migrations:
            await sql(url, migrations.pop())
        return await execute(session, "SELECT * FROM account")

    async with Worker(url, "AsyncSession").running() as worker:
        assert await worker.handle(read) == 7
