"""The test harness gives each tenant a database or a schema of the test's own."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import Batch, ConfigurationError, Reliamq, Settings, Tenant, outbox
from reliamq.database import open_sync_engine
from reliamq.spi import StoreUnavailable
from reliamq.testing import Stage, crash_matrix, run
from tests.integrations.testing.shop import Booked, Order, booked, metadata
from tests.support.tiers import full

pytestmark = pytest.mark.anyio


class TenantShop:
    """An application whose real databases would be files in `folder`."""

    def __init__(self, folder: Path) -> None:
        self.tenants = [
            Tenant("acme", schema="acme"),
            Tenant("bolt", database=f"sqlite:///{folder}/bolt.db"),
        ]
        self.app = Reliamq(Settings(database=f"sqlite:///{folder}/main.db"), tenants=lambda: self.tenants)
        self.orders = self.app.topic("orders", Order, key=lambda order: order.account)
        self.bookings = self.app.topic("bookings", Booked)
        self.handled: list[tuple[Tenant, int]] = []

        @self.app.handler(self.orders, group="books", effects="transaction")
        async def book(order: Order, session: AsyncSession, tenant: Tenant) -> None:
            await session.execute(sa.text("INSERT INTO booked VALUES (:number)"), {"number": order.number})
            outbox.add(session, self.bookings, Booked(number=order.number))
            self.handled.append((tenant, order.number))

    async def place(self, tenant: str, number: int, delay: timedelta | None = None) -> None:
        async with self.app.transaction(tenant=tenant) as session:
            outbox.add(session, self.orders, Order(number=number), id=f"order-{number}", delay=delay)

    async def booked(self, tenant: str) -> list[int]:
        async with self.app.transaction(tenant=tenant) as session:
            return sorted(await session.scalars(booked.select()))


@pytest.fixture
def shop(tmp_path: Path) -> TenantShop:
    return TenantShop(tmp_path)


@pytest.fixture(
    params=["sqlite", *full("postgresql_url"), pytest.param("mysql_url", marks=pytest.mark.xdist_group("mysql"))]
)
def server(request: pytest.FixtureRequest) -> str | None:
    return None if request.param == "sqlite" else request.getfixturevalue(request.param)


@pytest.mark.full
async def test_each_tenant_gets_fresh_tables_and_the_real_databases_are_untouched(
    shop: TenantShop, server: str | None, tmp_path: Path
) -> None:
    list_tenants = shop.app.tenants

    async with run(shop.app, metadata=metadata, database=server, deliver_twice=True) as stage:
        await shop.place("acme", 1)
        await shop.place("bolt", 1)
        await stage.publish(shop.orders, Order(number=2), tenant="bolt")
        assert [message.id for message in stage.outbox] == ["acme/order-1", "bolt/order-1"]

        await stage.settled()

        assert (await shop.booked("acme"), await shop.booked("bolt")) == ([1], [1, 2])
        assert sorted(booking.number for booking in stage.published(shop.bookings)) == [1, 1, 2]
        assert (stage.outbox, stage.retried, stage.dead_letters) == ([], [], [])

    assert list(tmp_path.iterdir()) == []
    assert shop.app.tenants is list_tenants

    substitutes = {tenant.name: tenant for tenant, _ in shop.handled}
    assert substitutes["acme"].schema == ("acme" if server and server.startswith("postgres") else None)
    with (
        pytest.raises((sa.exc.OperationalError, ConfigurationError)),
        open_sync_engine(substitutes["bolt"].database) as engine,
    ):
        engine.connect()


@pytest.mark.full
async def test_a_second_run_starts_with_empty_tables(shop: TenantShop) -> None:
    for _ in range(2):
        async with run(shop.app, metadata=metadata) as stage:
            assert await shop.booked("acme") == []
            await shop.place("acme", 1)
            await stage.settled()
            assert await shop.booked("acme") == [1]


@pytest.mark.full
async def test_delayed_messages_and_schedules_of_each_tenant_follow_the_tests_clock(shop: TenantShop) -> None:
    runs: list[tuple[str, str]] = []

    @shop.app.every("0 3 * * *", zone="UTC")
    async def nightly(tenant: Tenant) -> None:
        runs.append((tenant.name, f"{stage.now:%H:%M}"))

    async with run(shop.app, metadata=metadata, start=datetime(2030, 1, 1, tzinfo=UTC)) as stage:
        await shop.place("acme", 1, delay=timedelta(hours=4))
        await shop.place("bolt", 2, delay=timedelta(hours=1))

        await stage.advance(hours=2)
        assert (await shop.booked("acme"), await shop.booked("bolt"), runs) == ([], [2], [])

        await stage.advance()
        assert await shop.booked("acme") == [1]

    assert sorted(runs) == [("acme", "03:00"), ("bolt", "03:00")]


@pytest.mark.full
async def test_a_tenant_that_is_added_during_the_test_gets_its_own_tables(shop: TenantShop, tmp_path: Path) -> None:
    async with run(shop.app, metadata=metadata) as stage:
        await stage.settled()
        shop.tenants.append(Tenant("core", database=f"sqlite:///{tmp_path}/core.db"))
        shop.tenants.append(Tenant("idle", schema="idle"))

        await shop.place("core", 1)
        assert [message.id for message in stage.outbox] == ["core/order-1"]
        await stage.settled()

        assert (await shop.booked("core"), await shop.booked("idle")) == ([1], [])

    assert list(tmp_path.iterdir()) == []


@pytest.mark.full
async def test_a_test_can_replace_the_list_of_tenants(shop: TenantShop, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shop.app, "tenants", lambda: [Tenant("main")])

    async with run(shop.app, metadata=metadata) as stage:
        await shop.place("main", 1)
        await stage.settled()
        assert await shop.booked("main") == [1]

        with pytest.raises(ConfigurationError, match="no tenant 'acme'"):
            await shop.place("acme", 1)


@pytest.mark.full
async def test_a_function_that_is_replaced_during_the_test_reaches_no_real_database(
    shop: TenantShop, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with run(shop.app, metadata=metadata) as stage:
        monkeypatch.setattr(shop.app, "tenants", lambda: [Tenant("core", database=f"sqlite:///{tmp_path}/core.db")])
        await shop.place("core", 1)
        await stage.settled()

        assert await shop.booked("core") == [1]

    assert list(tmp_path.iterdir()) == []


async def test_the_tenant_function_may_depend_on_the_lifespan() -> None:
    state: dict[str, list[Tenant]] = {}

    @asynccontextmanager
    async def lifespan(app: Reliamq) -> AsyncIterator[None]:
        state["tenants"] = [Tenant("acme", schema="acme")]
        yield

    with pytest.raises(StoreUnavailable, match="lists the tenants"):
        await run(Reliamq(Settings(), tenants=lambda: state["tenants"])).__aenter__()

    app = Reliamq(Settings(), tenants=lambda: state["tenants"], lifespan=lifespan)
    async with run(app, metadata=metadata), app.transaction(tenant="acme") as session:
        assert list(await session.scalars(booked.select())) == []


async def test_an_invalid_list_is_refused_and_the_application_is_restored(shop: TenantShop) -> None:
    shop.tenants.append(Tenant("twin", schema="acme"))
    list_tenants = shop.app.tenants

    with pytest.raises(ConfigurationError, match="'acme' and 'twin'"):
        await run(shop.app).__aenter__()

    assert (shop.app.tenants, shop.app.is_open) == (list_tenants, False)


@pytest.mark.full
async def test_settled_waits_for_a_tenant_database_that_is_slow_to_open(
    shop: TenantShop, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("reliamq.tenancy.guards.PROBE_WAIT_SECONDS", 0.0)

    async with run(shop.app, metadata=metadata) as stage:
        await shop.place("acme", 1)
        await stage.settled()

        assert await shop.booked("acme") == [1]
        assert not stage.retried


@pytest.mark.full
async def test_the_crash_matrix_works_with_tenants() -> None:
    app = Reliamq(Settings(), tenants=lambda: [Tenant("acme", schema="acme")])
    orders = app.topic("orders", Order)

    @app.handler(orders, group="books", effects="transaction")
    async def book(order: Order, session: AsyncSession) -> None:
        await session.execute(booked.insert().values(number=order.number))

    async def scenario(stage: Stage) -> None:
        await stage.publish(orders, Order(number=1), tenant="acme")
        await stage.settled()
        async with app.transaction(tenant="acme") as session:
            assert list(await session.scalars(booked.select())) == [1]

    assert await crash_matrix(app, scenario, metadata=metadata)


@pytest.mark.full
async def test_a_batch_handler_gets_the_messages_of_one_tenant_at_a_time(shop: TenantShop) -> None:
    batches: list[tuple[str, list[int]]] = []

    @shop.app.handler(shop.orders, group="reports", effects="transaction", batch=Batch())
    async def report(orders: list[Order], session: AsyncSession, tenant: Tenant) -> None:
        batches.append((tenant.name, [order.number for order in orders]))

    async with run(shop.app, metadata=metadata) as stage:
        for number, tenant in enumerate(["acme", "bolt", "acme", "bolt"]):
            await shop.place(tenant, number)
        await stage.settled()

    handled = sorted((tenant, number) for tenant, numbers in batches for number in numbers)
    assert handled == [("acme", 0), ("acme", 2), ("bolt", 1), ("bolt", 3)]
