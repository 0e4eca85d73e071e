"""A proxy counts as a pooler unless the URL states that it keeps sessions, also for connections from a listener."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import asynccontextmanager
from typing import Any

import anyio
import asyncpg
import psycopg
import pytest
from sqlalchemy import Engine, create_engine, event, text
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine

from reliamq import ConfigurationError, Reliamq, Settings, Tenant
from reliamq.database import open_engine
from reliamq.database.connecting.servers import IS_BEHIND_POOLER, configure_connect
from reliamq.outbox.wakeup.listener import is_listening, listening
from reliamq.settings import DEFAULT_TABLES
from tests.core.native.conftest import Order, add
from tests.support.outbox import running
from tests.support.servers.session_proxy import SessionProxy
from tests.support.tiers import full
from tests.support.waiting import eventually

from .conftest import Worker, on_postgresql
from .test_hooks import worker_with_hook

pytestmark = pytest.mark.anyio
on_both_drivers = pytest.mark.parametrize("driver", ["psycopg", *full("asyncpg")])


@pytest.fixture
def proxy(postgresql_url: str, driver: str) -> Iterator[SessionProxy]:
    with SessionProxy(postgresql_url.replace(":", f"+{driver}:", 1)) as proxy:
        yield proxy


@pytest.fixture
def global_connector() -> Iterator[None]:
    def connect(dialect: Any, _entry: object, arguments: Any, options: Any) -> Any:
        return dialect.connect(*arguments, **options)

    event.listen(Engine, "do_connect", connect)
    yield
    event.remove(Engine, "do_connect", connect)


@asynccontextmanager
async def after_one_order(url: str):
    """Pass a message through the outbox, the PostgreSQL broker and a handler, and take a lock."""
    app = Reliamq(Settings(broker=url, database=url, durability="development"))
    orders = app.topic("orders", Order, key=lambda order: order.name, partitions=1)
    handled = []

    @app.handler(orders, group="books", effects="transaction")
    async def book(order: Order, session: AsyncSession) -> None:
        handled.append(order)

    async with app, running(app.run_worker), running(app.run_relay):
        async with app.lock("books"), app.transaction(asyncpg.Connection) as connection:
            await add(connection, orders, Order(name="a"))
        await eventually(lambda: handled)
        yield


@on_postgresql
async def test_a_hook_may_change_settings_once_the_proxy_is_stated_to_keep_sessions(proxy, kind: str) -> None:
    setup = "SET statement_timeout = '30s'"
    async with worker_with_hook(proxy.url, kind, setup).app as app:
        with pytest.raises(ConfigurationError, match="proxy_keeps_sessions=true"):
            await app.run_worker(anyio.Event())

    async with worker_with_hook(proxy.stated_url, kind, setup).running() as worker:
        assert await worker.execute("SHOW statement_timeout") == "30s"


@on_both_drivers
async def test_a_pooler_receives_no_statement_that_could_change_its_session(proxy) -> None:
    async with after_one_order(proxy.url):
        assert not is_listening(proxy.url, DEFAULT_TABLES)

    # asyncpg itself sets and restores jit when it looks up a type
    assert [change for change in proxy.session_changes if b"'jit'" not in change] == []


@pytest.mark.full
@on_both_drivers
async def test_the_relay_and_the_broker_use_the_sessions_of_a_stated_proxy(proxy) -> None:
    async with after_one_order(proxy.stated_url):
        await eventually(lambda: is_listening(proxy.stated_url, DEFAULT_TABLES))
        await eventually(lambda: b'LISTEN "reliamq_broker"' in proxy.sent)

    assert b"set_config(name, wanted, false)" in proxy.session_changes
    assert b"set_config(name, most::text, false)" in proxy.session_changes


@pytest.mark.full
@pytest.mark.parametrize("driver", ["psycopg"])
@pytest.mark.parametrize("is_stated", [False, True])
async def test_the_database_of_a_tenant_needs_its_own_statement(proxy, postgresql_server, is_stated: bool) -> None:
    async def prepares_statements(connection: Any) -> bool:
        return connection.prepare_threshold is not None

    with postgresql_server.fresh_database() as url, SessionProxy(url) as other:
        tenant = Tenant("acme", database=other.stated_url if is_stated else other.url)
        main = proxy.url if is_stated else proxy.stated_url
        async with Worker(main, "psycopg.AsyncConnection", tenant=tenant).running() as worker:
            assert await worker.handle(prepares_statements) == is_stated


@on_both_drivers
async def test_a_relay_listens_on_the_connection_of_a_global_listener(url: str, global_connector: None) -> None:
    async with listening(url, is_required=False):
        await eventually(lambda: is_listening(url, DEFAULT_TABLES))


@pytest.mark.full
@on_postgresql
async def test_a_pooler_is_detected_on_the_connection_of_a_global_listener(proxy, kind, global_connector) -> None:
    async with worker_with_hook(proxy.url, kind, "SET work_mem = '77MB'").app as app:
        with pytest.raises(ConfigurationError, match="ALTER ROLE"):
            await app.run_worker(anyio.Event())


@on_both_drivers
async def test_a_pooler_is_detected_on_the_connection_of_a_creator(proxy, driver: str) -> None:
    dsn = proxy.url.replace(f"+{driver}", "")
    connect = asyncpg.connect if driver == "asyncpg" else psycopg.AsyncConnection.connect

    def connect_and_query() -> Any:
        return psycopg.connect(dsn).execute("SELECT 1").connection

    for url, expected in ((proxy.url, True), (proxy.stated_url, False)):
        engine = create_async_engine(f"postgresql+{driver}://", async_creator=lambda: connect(dsn))
        configure_connect(engine.sync_engine, url)
        async with engine.connect() as connection:
            assert connection.info[IS_BEHIND_POOLER] is expected
        await engine.dispose()

        sync_engine = create_engine("postgresql+psycopg://", creator=connect_and_query)
        configure_connect(sync_engine, url)
        with sync_engine.connect() as connection:
            assert connection.info[IS_BEHIND_POOLER] is expected
            assert connection.scalar(text("SELECT now()")) == connection.scalar(text("SELECT now()"))
        sync_engine.dispose()


@pytest.mark.full
@pytest.mark.parametrize("driver", ["asyncpg"])
async def test_a_url_that_relies_on_the_applications_connector_can_have_the_statement(proxy) -> None:
    dsn = proxy.url.replace("+asyncpg", "")
    engine = create_async_engine("postgresql+asyncpg://", async_creator=lambda: asyncpg.connect(dsn))
    url = "postgresql+asyncpg://?proxy_keeps_sessions=true"
    app = Worker(url, "AsyncSession").app
    app.use_sessions(async_sessionmaker(engine))

    async with app, running(app.run_relay):
        await eventually(lambda: is_listening(url, DEFAULT_TABLES))
    await engine.dispose()


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("postgresql:///shop?proxy_keeps_sessions=maybe", "either true or false"),
        ("postgresql:///shop?proxy_keeps_sessions=true&proxy_keeps_sessions=false", "either true or false"),
        ("sqlite://?proxy_keeps_sessions=true", "only to PostgreSQL"),
    ],
)
async def test_an_invalid_statement_is_refused(text: str, reason: str) -> None:
    with pytest.raises(ConfigurationError, match=reason):
        async with open_engine(text):
            pass
