"""A web process stays ready while requests hold all their connections, but only as long as the database answers."""

import uuid
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager

import pytest
from sqlalchemy import create_engine, text
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import sessionmaker

from reliamq import Reliamq, Settings
from tests.integrations.web.test_readiness import probe
from tests.support.servers.session_proxy import SessionProxy
from tests.support.tiers import full

pytestmark = pytest.mark.anyio

READY = (200, "ok\n")
UNREADY = (503, "the outbox: its database does not answer\n")
ONE_CONNECTION = {"pool_size": 1, "max_overflow": 0}


@pytest.fixture
def proxy(postgresql_url: str) -> Iterator[SessionProxy]:
    with SessionProxy(postgresql_url) as proxy:
        yield proxy


def through(proxy: SessionProxy) -> str:
    return proxy.url.replace("postgresql:", "postgresql+psycopg:")


@asynccontextmanager
async def busy_application(url: str, engine_kind: str) -> AsyncIterator[Reliamq]:
    """Open an application in which a request holds the only connection."""
    app = Reliamq(Settings(broker=f"memory://{uuid.uuid4()}", database=url, database_pool_size=1))

    async with AsyncExitStack() as stack:
        if engine_kind == "sync":
            engine = create_engine(url, **ONE_CONNECTION)
            stack.callback(engine.dispose)
            app.use_sessions(sessionmaker(engine))
        elif engine_kind == "async":
            async_engine = create_async_engine(url, **ONE_CONNECTION)
            stack.push_async_callback(async_engine.dispose)
            app.use_sessions(async_sessionmaker(async_engine))

        await stack.enter_async_context(app)
        if engine_kind == "sync":
            stack.callback(engine.connect().invalidate)
        else:
            session = await stack.enter_async_context(app.transaction())
            await session.execute(text("SELECT 1"))
            stack.push_async_callback(session.rollback)
            stack.push_async_callback((await session.connection()).invalidate)  # the test may have cut it

        yield app


async def readiness(app: Reliamq) -> tuple[int, str]:
    response = await probe(app, web=True)
    return response.status_code, response.text


@pytest.mark.parametrize("engine_kind", ["reliamq", "async", *full("sync")])
async def test_a_busy_process_is_ready_until_its_database_is_down(proxy, engine_kind):
    async with busy_application(through(proxy), engine_kind) as app:
        assert await readiness(app) == READY

        proxy.refuse()
        assert await readiness(app) == UNREADY

        proxy.heal()
        assert await readiness(app) == READY


@pytest.mark.full
@pytest.mark.parametrize("engine_kind", ["reliamq", "async"])
async def test_a_busy_process_is_not_ready_if_its_database_is_silent(proxy, engine_kind):
    async with busy_application(through(proxy), engine_kind) as app:
        assert await readiness(app) == READY

        proxy.freeze()
        assert await readiness(app) == UNREADY
        proxy.heal()


async def test_a_busy_process_is_ready_on_sqlite(tmp_path):
    async with busy_application(f"sqlite:///{tmp_path}/shop.db", "reliamq") as app:
        assert await readiness(app) == READY


@pytest.mark.full
async def test_an_idle_engine_of_the_application_must_connect_itself(postgresql_url, proxy):
    engine = create_async_engine(through(proxy))
    app = Reliamq(Settings(broker=f"memory://{uuid.uuid4()}", database=postgresql_url))
    app.use_sessions(async_sessionmaker(engine))

    async with app:
        proxy.refuse()
        assert await readiness(app) == UNREADY
