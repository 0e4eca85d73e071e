"""Tenants combine with batches, rate limits and circuit breakers."""

from __future__ import annotations

import time
import uuid
from collections.abc import Iterable
from datetime import timedelta
from pathlib import Path

import pytest
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from reliamq import Backoff, Batch, CircuitBreaker, RateLimit, Reliamq, Settings, Tenant, Topic
from tests.support.outbox import running
from tests.support.tenants import Order, sql
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio
BOOK = text("INSERT INTO bookings VALUES (:number)")
BOOKINGS = "CREATE TABLE bookings (number integer)"
ONCE = Backoff(attempts=1)
HOUR = timedelta(hours=1)


async def available(folder: Path, name: str) -> Tenant:
    url = f"sqlite:///{folder}/{name}.db"
    await sql(url, BOOKINGS)
    return Tenant(name, database=url)


def unavailable(folder: Path, name: str) -> Tenant:
    return Tenant(name, database=f"sqlite:///{folder}/later/{name}.db")


async def make_available(folder: Path, name: str) -> None:
    (folder / "ready").mkdir()
    await available(folder / "ready", name)
    (folder / "ready").rename(folder / "later")


def create_app(database: Path | str, *tenants: Tenant) -> tuple[Reliamq, Topic[Order]]:
    url = database if isinstance(database, str) else f"sqlite:///{database}/main.db"
    app = Reliamq(Settings(broker=f"memory://{uuid.uuid4().hex}", database=url), tenants=lambda: tenants)
    return app, app.topic("orders", Order, key=lambda order: order.account)


async def publish(orders: Topic[Order], tenant: Tenant, numbers: Iterable[int]) -> None:
    for number in numbers:
        await orders.publish(Order(account=str(number % 3), number=number), id=str(number), tenant=tenant.name)


async def bookings(tenant: Tenant) -> list[int]:
    return await sql(str(tenant.database), "SELECT number FROM bookings ORDER BY number")


@pytest.mark.full
@pytest.mark.parametrize("form", ["async list", "sync list", "async shared commit", "sync shared commit"])
async def test_each_batch_has_one_tenant_and_commits_in_its_database(form: str, tmp_path: Path) -> None:
    acme = await available(tmp_path, "acme")
    bolt = await available(tmp_path, "bolt")
    app, orders = create_app(tmp_path, acme, bolt)
    transactions: dict[object, list[tuple[str, int]]] = {}

    def record(session: AsyncSession | Session, tenant: Tenant, batch: list[Order]) -> list[dict[str, int]]:
        transactions.setdefault(session, []).extend((tenant.name, order.number) for order in batch)
        return [{"number": order.number} for order in batch]

    async def async_list(batch: list[Order], session: AsyncSession, tenant: Tenant) -> None:
        await session.execute(BOOK, record(session, tenant, batch))

    def sync_list(batch: list[Order], session: Session, tenant: Tenant) -> None:
        session.execute(BOOK, record(session, tenant, batch))

    async def async_shared_commit(order: Order, session: AsyncSession, tenant: Tenant) -> None:
        await async_list([order], session, tenant)

    def sync_shared_commit(order: Order, session: Session, tenant: Tenant) -> None:
        sync_list([order], session, tenant)

    functions = (async_list, sync_list, async_shared_commit, sync_shared_commit)
    function = next(function for function in functions if function.__name__ == form.replace(" ", "_"))
    app.handler(orders, group="books", effects="transaction", batch=Batch(), retry=ONCE)(function)

    async with app:
        for number in range(12):
            await publish(orders, acme, [number])
            await publish(orders, bolt, [100 + number])
        async with running(app.run_worker):
            await eventually(lambda: len({call for calls in transactions.values() for call in calls}) == 24)

    for calls in transactions.values():
        assert {(name, number >= 100) for name, number in calls} in ({("acme", False)}, {("bolt", True)})
    assert max(map(len, transactions.values())) > 1

    for tenant, numbers in ((acme, range(12)), (bolt, range(100, 112))):
        assert await bookings(tenant) == list(numbers)
        processed = await sql(str(tenant.database), "SELECT message_id FROM reliamq_processed")
        assert sorted(processed) == sorted(f"{tenant.name}/{number}" for number in numbers)


@pytest.mark.full
async def test_a_batch_stores_its_processed_ids_in_the_schema_of_its_tenant(postgresql_url: str) -> None:
    tenants = [Tenant(name, schema=name) for name in ("acme", "bolt")]
    await sql(postgresql_url, "CREATE SCHEMA acme", "CREATE SCHEMA bolt")
    app, orders = create_app(postgresql_url, *tenants)
    batches: list[list[Order]] = []

    @app.handler(orders, group="books", effects="transaction")
    async def book(batch: list[Order], session: AsyncSession) -> None:
        batches.append(batch)

    async with app:
        for tenant in tenants:
            await publish(orders, tenant, range(6))
        async with running(app.run_worker):
            await eventually(lambda: sum(map(len, batches)) >= 12)

    assert max(map(len, batches)) > 1
    for tenant in tenants:
        processed = await sql(postgresql_url, f"SELECT message_id FROM {tenant.schema}.reliamq_processed")
        assert sorted(processed) == [f"{tenant.name}/{number}" for number in range(6)]


@pytest.mark.full
@pytest.mark.usefixtures("virtual_time")
async def test_the_batches_of_an_unavailable_tenant_block_no_other_tenant(tmp_path: Path) -> None:
    acme = await available(tmp_path, "acme")
    bolt = unavailable(tmp_path, "bolt")
    app, orders = create_app(tmp_path, acme, bolt)
    booked: set[int] = set()

    @app.handler(orders, group="books", effects="transaction", concurrency=1, retry=ONCE)
    async def book(batch: list[Order], session: AsyncSession) -> None:
        await session.execute(BOOK, [{"number": order.number} for order in batch])
        booked.update(order.number for order in batch)

    async with app:
        await publish(orders, bolt, range(100, 109))
        await publish(orders, acme, range(9))
        async with running(app.run_worker):
            await eventually(lambda: booked == set(range(9)))
            await make_available(tmp_path, "bolt")
            await eventually(lambda: len(booked) == 18)

    assert await bookings(acme) == list(range(9))
    assert await bookings(bolt) == list(range(100, 109))


@pytest.mark.full
@pytest.mark.usefixtures("virtual_time")
async def test_all_tenants_share_one_rate_limit(tmp_path: Path) -> None:
    tenants = [await available(tmp_path, name) for name in ("acme", "bolt")]
    app, orders = create_app(tmp_path, *tenants)
    called_at: list[float] = []

    @app.handler(orders, group="mail", effects="repeatable", rate=RateLimit(4), retry=ONCE)
    async def mail(order: Order) -> None:
        called_at.append(time.monotonic())

    async with app:
        for tenant in tenants:
            await publish(orders, tenant, range(3))

        started_at = time.monotonic()
        async with running(app.run_worker):
            await eventually(lambda: len(called_at) == 6)

    assert called_at[-1] - started_at > 1.2  # a limit for each tenant would allow the last call after 0.5 s


@pytest.mark.full
@pytest.mark.usefixtures("virtual_time")
@pytest.mark.parametrize(
    ("rate", "outage"),
    [(RateLimit(1, per=HOUR), None), (None, CircuitBreaker(on=Exception, after=1, pause=HOUR, longest_pause=HOUR))],
    ids=["rate limit", "circuit breaker"],
)
async def test_an_unavailable_tenant_neither_uses_up_the_rate_limit_nor_opens_the_breaker(
    rate: RateLimit | None, outage: CircuitBreaker | None, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    acme = await available(tmp_path, "acme")
    bolt = unavailable(tmp_path, "bolt")
    app, orders = create_app(tmp_path, acme, bolt)
    booked: list[str] = []

    @app.handler(orders, group="books", effects="transaction", rate=rate, outage=outage, retry=ONCE)
    async def book(order: Order, session: AsyncSession, tenant: Tenant) -> None:
        booked.append(tenant.name)

    async with app, running(app.run_worker):
        await publish(orders, bolt, [1])
        await eventually(lambda: "message bolt/1" in caplog.text)
        await publish(orders, acme, [1])
        await eventually(lambda: booked == ["acme"])

    assert "circuit breaker opened" not in caplog.text


@pytest.mark.full
@pytest.mark.usefixtures("virtual_time")
async def test_another_tenant_closes_the_breaker_that_the_failures_of_one_tenant_opened(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    acme = await available(tmp_path, "acme")
    bolt = await available(tmp_path, "bolt")
    app, orders = create_app(tmp_path, acme, bolt)
    breaker = CircuitBreaker(on=ConnectionError, after=1)
    down = {"bolt"}
    mailed: list[str] = []

    @app.handler(orders, group="mail", effects="repeatable", outage=breaker, retry=ONCE)
    async def mail(order: Order, tenant: Tenant) -> None:
        if tenant.name in down:
            raise ConnectionError
        mailed.append(tenant.name)

    async with app, running(app.run_worker):
        await publish(orders, bolt, [1])
        await eventually(lambda: "circuit breaker opened" in caplog.text)
        await publish(orders, acme, [1])
        await eventually(lambda: "circuit breaker closed" in caplog.text)
        down.clear()
        await eventually(lambda: mailed == ["acme", "bolt"])
