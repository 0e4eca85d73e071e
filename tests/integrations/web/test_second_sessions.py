"""A request in which a dependency uses the application's own session beside that of reliamq."""

import asyncio
from contextlib import asynccontextmanager

import fastapi
import httpx
import litestar
import litestar.testing
import pytest
from litestar.di import Provide
from sqlalchemy import select

from reliamq import outbox
from reliamq.fastapi import Outbox, Session, SyncOutbox, attach
from reliamq.litestar import ReliamqPlugin
from reliamq.spi import TransactionRequired
from tests.core.sessions.conftest import Item, driver, kind, shop, url  # noqa: F401
from tests.integrations.web.versions import NamedDependency, needs_request_sessions
from tests.support.local_app import Order
from tests.support.timeouts import TIMEOUT_SECONDS

# ruff: noqa: F811, B008
pytestmark = [pytest.mark.anyio, pytest.mark.parametrize("driver", ["psycopg"])]


@pytest.fixture
def api(shop):
    with shop.observer.begin() as connection:
        connection.execute(Item.__table__.insert().values(name="ada"))

    api = fastapi.FastAPI()
    attach(api, shop.app, relay="apart")
    return api


@asynccontextmanager
async def serving(api):
    transport = httpx.ASGITransport(api)
    async with api.router.lifespan_context(api), httpx.AsyncClient(transport=transport, base_url="http://a") as client:
        yield client


@needs_request_sessions
async def test_a_message_does_not_commit_without_the_change_to_the_current_user(shop, api):
    def get_db():
        with shop.maker() as session:
            yield session

    def current_user(db=fastapi.Depends(get_db)):
        return db.scalars(select(Item)).one()

    @api.post("/{name}")
    def rename(name: str, user=fastapi.Depends(current_user), *, outbox: SyncOutbox):
        user.name = name
        outbox.add(shop.orders, Order(number=1))

    shop.app.use_sessions(shop.maker)
    async with serving(api) as client:
        with pytest.raises(TransactionRequired, match="such as to the current user"):
            await client.post("/grace")
        assert shop.count("reliamq_outbox") == 0

        assert (await client.post("/ada")).status_code == 200

    assert (shop.names(), shop.count("reliamq_outbox")) == (["ada"], 1)


@pytest.mark.parametrize("kind", ["async"])
@needs_request_sessions
async def test_requests_that_each_hold_a_connection_still_get_one_for_their_transaction(shop, api):
    shop.connect(pool_size=3, max_overflow=0, pool_timeout=TIMEOUT_SECONDS / 3)
    all_connected = asyncio.Barrier(3)

    async def authenticate():
        async with shop.maker() as session:
            await session.scalar(select(Item))
            await all_connected.wait()
            yield

    @api.post("/", dependencies=[fastapi.Depends(authenticate)])
    async def place(outbox: Outbox):
        outbox.add(shop.orders, Order(number=1))

    shop.app.use_sessions(shop.maker)
    async with serving(api) as client:
        responses = await asyncio.gather(*(client.post("/") for _ in range(15)))

    assert {response.status_code for response in responses} == {200}
    assert shop.count("reliamq_outbox") == 15


@pytest.mark.parametrize("kind", ["async"])
@needs_request_sessions
async def test_a_task_that_outlives_its_request_commits_its_own_session(shop, api):
    has_added = asyncio.Event()
    has_responded = asyncio.Event()
    tasks = []

    async def log_access():
        async with shop.maker.begin() as session:
            session.add(Item(name="access"))
            has_added.set()
            await has_responded.wait()

    @api.post("/")
    async def place(session: Session):
        tasks.append(asyncio.create_task(log_access()))
        await has_added.wait()
        session.add(Item(name="order"))

    shop.app.use_sessions(shop.maker)
    async with serving(api) as client:
        assert (await client.post("/")).status_code == 200
        has_responded.set()
        await tasks[0]

    assert shop.names() == ["access", "ada", "order"]


@pytest.mark.parametrize("kind", ["async"])
async def test_litestar_keeps_a_dependency_named_session(shop):
    async def provide_session():
        async with shop.maker() as session:
            yield session

    @litestar.post("/")
    async def place(session: NamedDependency[object]) -> None:
        outbox.add(session, shop.orders, Order(number=1))
        await session.commit()

    options = {"dependencies": {"session": Provide(provide_session)}, "logging_config": None}
    plugin = ReliamqPlugin(shop.app, relay="apart")
    async with litestar.testing.create_async_test_client(place, plugins=[plugin], **options) as client:
        assert (await client.post("/")).status_code == 201

    assert shop.count("reliamq_outbox") == 1
