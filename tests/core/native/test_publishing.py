"""The application and the web integrations hand out native connections for publishing."""

import asyncio
import uuid
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from typing import Annotated, Any

import anyio
import anyio.to_thread
import asyncpg
import httpx
import psycopg
import pytest
from fastapi import FastAPI
from litestar import Litestar, post
from litestar.di import NamedDependency
from litestar.params import FromPath
from starlette.applications import Starlette
from starlette.responses import Response
from starlette.routing import Route

from reliamq import ConfigurationError, Reliamq, Tenant, fastapi, starlette, sync
from reliamq.database.native import run_blocking
from reliamq.litestar import ReliamqPlugin
from reliamq.outbox.wakeup import register_wakeup
from reliamq.settings import Settings
from reliamq.spi import TransactionRequired
from reliamq.testing import run
from tests.support.servers.pgbouncer import run_pgbouncer

from .conftest import (
    CLASSES,
    Body,
    Order,
    add,
    column,
    effects,
    maybe_await,
    metadata,
    other_classes_in_full,
    value_of,
    write,
)

pytestmark = pytest.mark.anyio


class Shop:
    def __init__(self, url: str, **options: Any) -> None:
        settings = Settings(broker=f"memory://{uuid.uuid4().hex}", database=url, durability="development")
        self.app = Reliamq(settings, **options)
        self.orders = self.app.topic("orders", Order)

    async def place(self, name: str, connection: Any) -> None:
        """Write a row and a message. Some names then make the transaction fail."""
        await write(connection, name)
        await add(connection, self.orders, Order(name=name))

        if name == "raises":
            raise LookupError
        if name == "commits":
            await maybe_await(connection.execute("COMMIT"))
        if name == "swallows":
            with suppress(asyncpg.PostgresError, psycopg.Error):
                await maybe_await(connection.execute("SELECT 1 / 0"))

    async def transact(self, kind: str, body: Body, tenant: str | None = None) -> Any:
        def in_thread() -> Any:
            with sync.transaction(self.app, psycopg.Connection, tenant=tenant) as connection:
                return run_blocking(body(connection))

        if kind == "psycopg.Connection":
            return await anyio.to_thread.run_sync(in_thread)
        async with self.app.transaction(CLASSES[kind], tenant=tenant) as connection:
            return await body(connection)


@pytest.fixture
async def shop(postgresql_url: str) -> AsyncIterator[Shop]:
    column(postgresql_url, "CREATE TABLE effect (name text)")
    yield Shop(postgresql_url)
    await anyio.to_thread.run_sync(sync.close)


def outbox_size(url: str) -> int:
    return int(column(url, "SELECT count(*) FROM reliamq_outbox")[0])


async def test_a_block_commits_all_or_nothing_and_wakes_the_relay(kind: str, shop: Shop, postgresql_url: str) -> None:
    """O1"""
    failures = {"raises": LookupError, "commits": TransactionRequired, "swallows": TransactionRequired}

    async with shop.app:
        with register_wakeup() as wakeup:
            woken = asyncio.create_task(wakeup.wait())
            for name, error in failures.items():
                with pytest.raises(error):
                    await shop.transact(kind, lambda connection, name=name: shop.place(name, connection))
            assert not woken.done()

            await shop.transact(kind, lambda connection: shop.place("good", connection))
            await asyncio.wait_for(woken, 60)

    assert (effects(postgresql_url), outbox_size(postgresql_url)) == (["good"], 1)


@other_classes_in_full
async def test_a_connection_is_unusable_after_its_block(kind: str, shop: Shop) -> None:
    async with shop.app:
        connection = await shop.transact(kind, maybe_await)
        with pytest.raises(TransactionRequired, match="after its handler or block"):
            await write(connection, "late")


@pytest.mark.full("postgresql")
async def test_tenants_and_isolation_levels_work_behind_pgbouncer(kind: str, shop: Shop, postgresql_url: str) -> None:
    for schema in "ab":
        column(postgresql_url, f"CREATE SCHEMA {schema}; CREATE TABLE {schema}.effect (name text)")

    async def body(connection: Any) -> None:
        await maybe_await(connection.execute("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE"))
        await shop.place(await value_of(connection, "SELECT current_schema()::text"), connection)

    with run_pgbouncer(postgresql_url) as pooled:
        shop = Shop(pooled, tenants=lambda: [Tenant("a", schema="a"), Tenant("b", schema="b")])
        async with shop.app:
            for tenant in "aba":
                await shop.transact(kind, body, tenant)

    assert column(postgresql_url, "SELECT name FROM a.effect UNION ALL SELECT name FROM b.effect") == list("aab")
    assert column(postgresql_url, "SELECT count(*) FROM a.reliamq_outbox") == [2]


async def test_wrong_classes_and_databases_are_refused(shop: Shop) -> None:
    async with run(shop.app, database="sqlite://"):
        with pytest.raises(ConfigurationError, match=r"asyncpg\.Connection or psycopg\.AsyncConnection"):
            shop.app.transaction(psycopg.Connection)
        with pytest.raises(ConfigurationError, match="needs PostgreSQL"):
            await shop.transact("asyncpg.Connection", maybe_await)
    with pytest.raises(ConfigurationError, match="a plain def"):
        starlette.transactional(connection=psycopg.Connection)(shop.place)


def endpoint_for(kind: str, shop: Shop, annotation: Any) -> Any:
    async def async_endpoint(name: str, connection: annotation) -> None:
        await shop.place(name, connection)

    def sync_endpoint(name: str, connection: annotation) -> None:
        run_blocking(shop.place(name, connection))

    return sync_endpoint if kind == "psycopg.Connection" else async_endpoint


def with_fastapi(kind: str, shop: Shop) -> Any:
    api = FastAPI()
    fastapi.attach(api, shop.app)
    api.post("/{name}")(endpoint_for(kind, shop, Annotated[CLASSES[kind], fastapi.native_connection(CLASSES[kind])]))
    return api


def with_litestar(kind: str, shop: Shop) -> Any:
    options: dict[str, Any] = {"sync_to_thread": True} if kind == "psycopg.Connection" else {}
    endpoint = endpoint_for(kind, shop, NamedDependency[CLASSES[kind]])
    endpoint.__annotations__["name"] = FromPath[str]
    plugin = ReliamqPlugin(shop.app, connection=CLASSES[kind])
    return Litestar([post("/{name:str}", status_code=200, **options)(endpoint)], plugins=[plugin], logging_config=None)


def with_starlette(kind: str, shop: Shop) -> Any:
    async def async_endpoint(request: Any, connection: Any) -> Response:
        await shop.place(request.path_params["name"], connection)
        return Response()

    def sync_endpoint(request: Any, connection: Any) -> Response:
        return run_blocking(async_endpoint(request, connection))

    endpoint = sync_endpoint if kind == "psycopg.Connection" else async_endpoint
    transactional = starlette.transactional(connection=CLASSES[kind])
    api = Starlette(routes=[Route("/{name}", transactional(endpoint), methods=["POST"])])
    starlette.attach(api, shop.app)
    return api


@asynccontextmanager
async def client_of(api: Any, *, raises: bool = False) -> AsyncIterator[httpx.AsyncClient]:
    transport = httpx.ASGITransport(api, raise_app_exceptions=raises)
    async with httpx.AsyncClient(transport=transport, base_url="http://test") as client:
        yield client


@pytest.mark.parametrize("create_api", [with_fastapi, with_litestar, with_starlette])
@other_classes_in_full
async def test_a_request_commits_before_its_response(
    kind: str, create_api: Callable[[str, Shop], Any], shop: Shop, postgresql_url: str
) -> None:
    """O1"""
    async with client_of(create_api(kind, shop)) as client, shop.app:
        statuses = [(await client.post(f"/{name}")).status_code for name in ("raises", "swallows", "good")]

    assert statuses == [500, 500, 200]
    assert (effects(postgresql_url), outbox_size(postgresql_url)) == (["good"], 1)


async def test_the_fastapi_dependency_is_the_transaction_of_a_handler(shop: Shop, postgresql_url: str) -> None:
    api = FastAPI()
    attachment = fastapi.attach(api, shop.app)
    dependency = Annotated[asyncpg.Connection, fastapi.native_connection(asyncpg.Connection)]

    @api.post("/")
    async def mixed(connection: dependency, outbox: fastapi.Outbox) -> None:
        pass

    @shop.app.handler(shop.orders, group="billing", effects="transaction")
    @attachment.inject
    async def bill(order: Order, connection: dependency, same: asyncpg.Connection) -> None:
        assert connection is same
        await write(connection, order.name)

    async with run(shop.app, metadata=metadata, database=postgresql_url, deliver_twice=True) as stage:
        await stage.publish(shop.orders, Order(name="a"))
        await stage.settled()
        assert effects(shop.app.settings.database) == ["a"]

        async with client_of(api, raises=True) as client:
            with pytest.raises(ConfigurationError, match="two transactions"):
                await client.post("/")
