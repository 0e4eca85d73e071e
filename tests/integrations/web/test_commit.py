"""The client that gets a 200 has its order and its message in the database."""

import socket
import uuid
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import timedelta
from pathlib import Path
from typing import Annotated, Any

import anyio
import httpx
import litestar
import pytest
import uvicorn
from fastapi import BackgroundTasks, FastAPI, Security
from litestar.di import Provide
from litestar.exceptions import NotAuthorizedException
from sqlalchemy import func, insert, select, text
from sqlalchemy.exc import InvalidRequestError
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import ConfigurationError, Reliamq, Settings, Tenant
from reliamq.database import open_sync_engine
from reliamq.fastapi import Outbox, Session, SyncSession, attach
from reliamq.litestar import ReliamqPlugin
from reliamq.settings import TableSettings
from reliamq.testing import run
from tests.integrations.web.shops import ORDERS, Placed, Shop, make_shop, orders_table
from tests.integrations.web.versions import NamedDependency, needs_request_sessions
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio
KINDS = ["async", "plain"]


@pytest.fixture
def deferred_app(postgresql_url: str) -> Reliamq:
    """An application whose unique constraint on orders is deferred until the commit."""
    with open_sync_engine(postgresql_url) as engine:
        orders_table(deferrable=True, initially="DEFERRED").create(engine)
    tables = TableSettings(prefix="shop_")
    return Reliamq(Settings(broker=f"memory://{uuid.uuid4()}", database=postgresql_url, tables=tables))


async def stored(app: Reliamq, tenant: str | None = None) -> tuple[int | None, int]:
    """Return how many orders and messages are committed."""
    async with app.transaction(tenant=tenant) as session:
        orders = await session.scalar(select(func.count()).select_from(ORDERS))
    async with app.outbox_store(tenant=tenant) as store:
        return orders, (await store.status()).waiting


@asynccontextmanager
async def under_uvicorn(shop: Shop) -> AsyncIterator[httpx.AsyncClient]:
    server = uvicorn.Server(uvicorn.Config(shop.api, log_config=None, ws="none", lifespan="on"))
    with socket.create_server(("127.0.0.1", 0)) as listening:
        # uvicorn closes a connection after an exception, so none is used twice
        options = {"base_url": f"http://127.0.0.1:{listening.getsockname()[1]}", "headers": {"connection": "close"}}
        async with (
            anyio.create_task_group() as tasks,
            httpx.AsyncClient(trust_env=False, timeout=TIMEOUT_SECONDS, **options) as client,
        ):
            tasks.start_soon(server.serve, [listening])
            await eventually(lambda: server.started)
            yield client
            server.should_exit = True


@pytest.mark.full
async def test_a_commit_that_the_database_refuses_is_a_500(framework: str, deferred_app: Reliamq) -> None:
    async with under_uvicorn(make_shop(framework, deferred_app, relay="apart")) as client:
        for number, kind in enumerate(KINDS, 1):
            assert (await client.post(f"/{kind}/{number}/ok")).status_code == 200
            assert await stored(deferred_app) == (number, number)
            assert (await client.post(f"/{kind}/{number}/ok")).status_code == 500
            assert await stored(deferred_app) == (number, number)


@pytest.mark.full
async def test_a_transaction_that_failed_unnoticed_is_a_500(framework: str, deferred_app: Reliamq) -> None:
    async with make_shop(framework, deferred_app, relay="apart").served() as client:
        assert [(await client.post(f"/{kind}/1/swallow")).status_code for kind in KINDS] == [500, 500]
        assert await stored(deferred_app) == (0, 0)


@pytest.mark.parametrize("kind", KINDS)
async def test_an_exception_rolls_back_and_a_returned_error_commits(framework: str, kind: str, app: Reliamq) -> None:
    """This uses the test harness, without a lifespan."""
    shop = make_shop(framework, app)
    async with run(app, metadata=ORDERS.metadata) as stage, shop.client() as client:
        assert (await client.post(f"/{kind}/1/raise")).status_code == 409
        assert (await client.post(f"/{kind}/2/return")).status_code == 409
        assert await stored(app) == (1, 1)
        await stage.settled()
        assert stage.published(shop.topic) == [Placed(number=2)]


@pytest.mark.full
async def test_each_tenant_has_its_own_transactions(framework: str, tmp_path: Path) -> None:
    tenants = [Tenant("acme", database=f"sqlite:///{tmp_path}/acme.db")]
    app = Reliamq(Settings(broker=f"memory://{uuid.uuid4()}"), tenants=lambda: tenants)
    shop = make_shop(framework, app, relay="apart", tenant=lambda request: request.headers["tenant"])
    async with shop.served() as client:
        tenants.append(Tenant("late", database=f"sqlite:///{tmp_path}/late.db"))
        for tenant in tenants:
            with open_sync_engine(str(tenant.database)) as engine:
                ORDERS.create(engine)

        async def post(path: str, tenant: str) -> httpx.Response:
            return await client.post(path, headers={"tenant": tenant})

        requests = [
            ("/async/1/ok", "acme"),
            ("/plain/2/ok", "late"),
            ("/async/3/ok", "late"),
            ("/async/4/ok", "x"),
        ]
        assert [(await post(*request)).status_code for request in requests] == [200, 200, 200, 500]
        assert [await stored(app, "acme"), await stored(app, "late")] == [(1, 1), (2, 2)]
        assert framework == "starlette" or "late/" in (await post("/publish/5", "late")).text
        with pytest.raises(ConfigurationError, match="tenant must be a name"):
            await stored(app)


@pytest.mark.full
async def test_a_tenants_transaction_is_in_its_schema(postgresql_url: str) -> None:
    with open_sync_engine(postgresql_url) as engine, engine.begin() as connection:
        connection.execute(text("CREATE SCHEMA acme; CREATE TABLE acme.orders (number integer)"))
    settings = Settings(broker=f"memory://{uuid.uuid4()}", database=postgresql_url)
    app = Reliamq(settings, tenants=lambda: [Tenant("acme", schema="acme")])

    async with make_shop("fastapi", app, relay="apart", tenant=lambda _: "acme").served() as client:
        for kind in KINDS:
            await client.post(f"/{kind}/1/ok")
        assert await stored(app, "acme") == (2, 2)


async def test_a_tenant_is_refused_if_the_application_has_none(app: Reliamq) -> None:
    async with app:
        with pytest.raises(ConfigurationError, match="the application has no tenants"):
            await stored(app, "acme")


async def test_a_transaction_block_may_commit_and_continue(app: Reliamq) -> None:
    async with run(app, metadata=ORDERS.metadata):
        async with app.transaction() as session:
            await session.execute(insert(ORDERS).values(number=1))
            await session.commit()
            await session.execute(insert(ORDERS).values(number=2))
        assert await stored(app) == (2, 0)


@needs_request_sessions
async def test_misuse_that_would_lose_a_message_raises_an_error(app: Reliamq) -> None:
    api = FastAPI()
    topic = app.topic("orders", Placed)

    @api.post("/both")
    def both(session: SyncSession, outbox: Outbox) -> None: ...

    @api.post("/late")
    async def late(outbox: Outbox, tasks: BackgroundTasks) -> None:
        tasks.add_task(outbox.add, topic, Placed(number=1))

    @api.post("/any")
    async def with_session(session: Session) -> None: ...

    async def fails(path: str, kind: Any, expected: str) -> None:
        async with httpx.AsyncClient(transport=httpx.ASGITransport(api), base_url="http://shop") as client:
            with pytest.raises(kind, match=expected):
                await client.post(path)

    await fails("/any", ConfigurationError, r"call attach\(api, app\)")
    attach(api, app)
    await fails("/any", ConfigurationError, "its lifespan has not run")
    async with run(app):
        await fails("/both", ConfigurationError, "two transactions")
        await fails("/late", InvalidRequestError, "permanently closed")


@needs_request_sessions
async def test_a_dependency_with_security_scopes_is_in_the_transaction_of_its_request(app: Reliamq) -> None:
    """FastAPI before 0.123 would open a second transaction."""
    shop = make_shop("fastapi", app)

    async def user(session: Session) -> object:
        return session

    @shop.api.get("/")
    async def page(session: Session, of_user: Annotated[object, Security(user, scopes=["orders"])]) -> bool:
        return session is of_user

    async with run(app), shop.client() as client:
        assert (await client.get("/")).json() is True


async def test_a_dependency_of_litestar_that_refuses_the_request_leaves_no_transaction_open(app: Reliamq) -> None:
    kept: list[Any] = []  # so that the garbage collector closes nothing

    async def user(session: NamedDependency[AsyncSession]) -> str:
        await session.execute(insert(ORDERS).values(number=1))
        kept.extend([session, NotAuthorizedException()])
        raise kept[1]

    @litestar.get("/", dependencies={"user": Provide(user)})
    async def page(user: NamedDependency[str]) -> None: ...

    api = litestar.Litestar([page], plugins=[ReliamqPlugin(app)], logging_config=None)
    async with run(app, metadata=ORDERS.metadata), Shop(app, app.topic("orders", Placed), api).client() as client:
        assert (await client.get("/")).status_code == 401
        assert not kept[0].in_transaction()
        assert await stored(app) == (0, 0)


@needs_request_sessions
async def test_an_endpoint_adds_and_cancels_a_delayed_message(app: Reliamq) -> None:
    shop = make_shop("fastapi", app)

    @shop.api.put("/reminder")
    async def remind(outbox: Outbox) -> None:
        outbox.add(shop.topic, Placed(number=1), id="reminder", delay=timedelta(days=1))

    @shop.api.delete("/reminder")
    async def forget(outbox: Outbox) -> bool:
        return await outbox.cancel(shop.topic, "reminder")

    async with run(app), shop.client() as client:
        await client.put("/reminder")
        assert [(await client.delete("/reminder")).json() for _ in range(2)] == [True, False]
