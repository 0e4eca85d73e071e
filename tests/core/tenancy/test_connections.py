"""A tenant's database holds few connections while it is idle, and its pools do not block each other."""

from __future__ import annotations

import asyncio
import threading
import uuid
from pathlib import Path
from typing import Any

import anyio
import pytest
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from reliamq import Delivery, Reliamq, Settings, Tenant, outbox
from tests.core.native.conftest import CLASSES, handler_for
from tests.support.databases import MYSQL, database_url
from tests.support.outbox import running
from tests.support.tenants import Order, sql
from tests.support.tiers import full
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio


@pytest.fixture(autouse=True)
def _short_intervals(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("reliamq.tenancy.directory.REFRESH_INTERVAL_SECONDS", 0.05)
    monkeypatch.setattr("reliamq.database.pools.IDLE_SECONDS", 0.2)


def new_app(url: str, **settings: Any) -> tuple[Reliamq, Any]:
    tenants = [Tenant("acme", database=url)]
    app = Reliamq(Settings(broker=f"memory://{uuid.uuid4().hex}", **settings), tenants=lambda: tenants)
    return app, app.topic("orders", Order)


async def count_connections(url: str) -> int:
    """Return how many other connections a database has. On SQLite, count the threads of the async driver."""
    if url.startswith("sqlite"):
        return sum("_connection_worker_thread" in thread.name for thread in threading.enumerate())

    query = "SELECT id FROM information_schema.processlist WHERE db = database()"
    if url.startswith("postgresql"):
        query = "SELECT pid FROM pg_stat_activity WHERE datname = current_database() AND backend_type ~ '^client'"
    return len(await sql(url, query)) - 1


@pytest.mark.parametrize("driver", ["psycopg", *full("asyncpg", "sqlite"), MYSQL])
async def test_an_idle_database_keeps_one_connection_and_works_again_afterwards(
    driver: str, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    url = database_url(request, driver, tmp_path)
    app, orders = new_app(url)
    handled = []
    before = await count_connections(url)

    async def with_async_session(order: Order, session: AsyncSession) -> None:
        handled.append(order)

    def with_session(order: Order, session: Session) -> None:
        handled.append(order)

    async def with_connection(order: Order, connection: Any) -> None:
        handled.append(order)

    handlers = [with_async_session, with_session]
    if url.startswith("postgresql"):
        handlers += [handler_for(kind, with_connection, Order) for kind in CLASSES]
    for number, handler in enumerate(handlers):
        app.handler(orders, group=f"group-{number}", effects="transaction")(handler)

    async def has_at_most(count: int) -> bool:
        return await count_connections(url) <= before + count

    async with app, running(app.run_relay, app.run_worker):
        app.health()  # starts the monitoring
        for _ in range(2):
            handled.clear()
            async with app.transaction(tenant="acme") as session:
                for number in range(3):
                    outbox.add(session, orders, Order(number=number))

            await eventually(lambda: len(handled) == 3 * len(handlers))
            await eventually(lambda: has_at_most(2 if driver == "sqlite" else 1))

    await eventually(lambda: has_at_most(0))


@pytest.mark.full
async def test_a_handler_that_fills_its_pool_blocks_neither_transactions_nor_the_relay(postgresql_url: str) -> None:
    app, orders = new_app(postgresql_url, database_pool_size=1)
    receipts = app.topic("receipts", Order)
    mailed = anyio.Event()
    attempts = []

    async def is_closed(pid: int) -> bool:
        return not await sql(postgresql_url, f"SELECT 1 FROM pg_stat_activity WHERE pid = {pid}")

    @app.handler(orders, group="books", effects="transaction")
    async def book(order: Order, session: AsyncSession, delivery: Delivery) -> None:
        async with app.transaction(tenant="acme") as other:
            outbox.add(other, receipts, order)
            other_pid = await other.scalar(text("SELECT pg_backend_pid()"))
        await mailed.wait()

        await eventually(lambda: is_closed(other_pid))  # the handler's has been silent for longer, but is in use
        await session.execute(text("SELECT 1"))
        attempts.append(delivery.attempt)

    @app.handler(receipts, group="mail", effects="repeatable")
    async def mail(order: Order) -> None:
        mailed.set()

    async with app, running(app.run_relay, app.run_worker):
        await orders.publish(Order(number=1), tenant="acme")
        assert await eventually(lambda: attempts) == [1]


@pytest.mark.full
async def test_overlapping_background_work_shares_a_connection(
    postgresql_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("reliamq.database.elastic_pool.GROWTH_DELAY_SECONDS", TIMEOUT_SECONDS)
    app, _ = new_app(postgresql_url)
    await app.create_tables()

    async def has_connections(count: int) -> bool:
        return await count_connections(postgresql_url) == count

    async with app.outbox_store(tenant="acme") as first, app.outbox_store(tenant="acme") as second:
        await asyncio.gather(first.status(), first.status(), second.status())
        await eventually(lambda: has_connections(1))
