"""SQL that is written as text goes to the tenant's schema in every kind of session."""

import uuid
from collections.abc import AsyncIterator
from pathlib import Path
from urllib.parse import quote

import anyio.to_thread
import fastapi
import httpx
import pytest
from sqlalchemy import text

import reliamq.fastapi
from reliamq import Reliamq, Settings, Tenant, sync
from reliamq.spi import TransactionRequired
from reliamq.tenancy.directory import TenantDirectory
from tests.core.tenancy.test_tenants import BOOK, BOOKINGS, in_schemas
from tests.support.databases import database_url
from tests.support.tenants import sql
from tests.support.tiers import full

pytestmark = pytest.mark.anyio


@pytest.fixture(params=["psycopg", *full("asyncpg")])
async def app(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[Reliamq]:
    """An open application whose tenants and whose schema `public` each have a table `bookings`."""
    url = database_url(request, request.param, tmp_path)
    await sql(url, BOOKINGS)
    tenants = await in_schemas(url, ["acme", "bolt"])
    async with Reliamq(Settings(broker=f"memory://{uuid.uuid4().hex}", database=url), tenants=lambda: tenants) as app:
        yield app


async def bookings(app: Reliamq) -> dict[str, list[int]]:
    schemas = {"public": "public", "acme": '"Of-acme"', "bolt": '"Of-bolt"'}
    url = str(app.settings.database)
    return {name: await sql(url, f"SELECT number FROM {schema}.bookings") for name, schema in schemas.items()}


async def test_every_transaction_of_a_session_uses_the_schema(app: Reliamq) -> None:
    async with app.transaction(tenant="acme") as session:
        await session.execute(BOOK, {"number": 1})
        await session.commit()
        await session.execute(BOOK, {"number": 0})
        await session.rollback()
        await (await session.begin_nested()).rollback()
        await session.execute(BOOK, {"number": 2})
    async with app.transaction(tenant="bolt") as session:
        await session.execute(text("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE"))
        await session.execute(BOOK, {"number": 3})
        assert await session.scalar(text("SELECT current_schemas(false)::text")) == "{Of-bolt,public}"

    assert await bookings(app) == {"public": [], "acme": [1, 2], "bolt": [3]}


@pytest.mark.full
async def test_a_synchronous_transaction_uses_the_schema(app: Reliamq) -> None:
    def book() -> None:
        with sync.transaction(app, tenant="acme") as session:
            session.execute(BOOK, {"number": 1})

    try:
        await anyio.to_thread.run_sync(book)
    finally:
        await anyio.to_thread.run_sync(sync.close)

    assert await bookings(app) == {"public": [], "acme": [1], "bolt": []}


@pytest.mark.full
async def test_the_sessions_of_requests_use_the_schema(app: Reliamq) -> None:
    api = fastapi.FastAPI()
    reliamq.fastapi.attach(api, app, tenant=lambda request: request.url.path.split("/")[1])

    @api.post("/acme")
    async def book(session: reliamq.fastapi.Session) -> None:
        await session.execute(BOOK, {"number": 1})

    @api.post("/bolt")
    def book_in_thread(session: reliamq.fastapi.SyncSession) -> None:
        session.execute(BOOK, {"number": 2})

    async with httpx.AsyncClient(transport=httpx.ASGITransport(api), base_url="http://shop") as client:
        for path in ("/acme", "/bolt"):
            (await client.post(path)).raise_for_status()

    assert await bookings(app) == {"public": [], "acme": [1], "bolt": [2]}


@pytest.mark.full
async def test_autocommit_is_refused_because_the_schema_is_set_for_a_transaction(app: Reliamq) -> None:
    with pytest.raises(TransactionRequired, match="AUTOCOMMIT"):
        async with app.transaction(tenant="acme") as session:
            await session.connection(execution_options={"isolation_level": "AUTOCOMMIT"})


@pytest.mark.full
async def test_tenants_may_run_one_statement_on_tables_with_different_types(app: Reliamq) -> None:
    await sql(str(app.settings.database), 'ALTER TABLE "Of-bolt".bookings ALTER number TYPE text')

    for tenant in ["acme"] * 8 + ["bolt"]:  # psycopg prepares a statement at its sixth use
        async with app.transaction(tenant=tenant) as session:
            await session.execute(text("SELECT * FROM bookings"))


@pytest.mark.full
@pytest.mark.parametrize("search_path", ["$user,Public", "", '"a,\\ %b",public'])
async def test_the_search_path_of_the_connection_follows_the_schema(postgresql_url: str, search_path: str) -> None:
    tenants = await in_schemas(postgresql_url, ["acme"])
    url = f"{postgresql_url}&options={quote(f'-csearch_path={search_path}')}"
    tenants = [Tenant("acme", schema=tenants[0].schema, database=url)]

    async with (
        Reliamq(Settings(broker=f"memory://{uuid.uuid4().hex}"), tenants=lambda: tenants) as app,
        app.transaction(tenant="acme") as session,
    ):
        schemas = await session.scalar(text("SELECT current_schemas(false)::text[]"))

    assert schemas == (["Of-acme", "public"] if search_path else ["Of-acme"])


@pytest.mark.full
async def test_work_for_a_removed_tenant_leaves_no_connection_open(postgresql_url: str) -> None:
    settings = Settings(database=postgresql_url)
    directory = TenantDirectory(lambda: [Tenant("acme")], settings)
    await directory.refresh()
    site = directory.require("acme")
    await directory.close()

    async with (await site.engine()).connect() as connection:
        drivers = [(await connection.get_raw_connection()).driver_connection]
    with site.sync_engine().connect() as sync_connection:
        drivers.append(sync_connection.connection.driver_connection)

    assert all(driver and driver.closed for driver in drivers)
