"""The options, listeners and engine of the application's sessionmaker apply wherever reliamq opens a session."""

import threading
from contextlib import suppress
from datetime import timedelta
from functools import partial

import anyio
import asyncpg
import psycopg
import pytest
from pydantic import BaseModel
from sqlalchemy import JSON, event, literal, select, text
from sqlalchemy.engine.interfaces import DBAPIConnection
from sqlalchemy.orm import Session, scoped_session, sessionmaker, with_loader_criteria
from sqlalchemy.util import await_only

from reliamq import (
    Backoff,
    Batch,
    ConfigurationError,
    Delivery,
    Reliamq,
    Saga,
    SagaContext,
    Settings,
    Tenant,
    outbox,
    testing,
)
from tests.core.sessions.conftest import Base, Item, Shop, both_kinds, on_every_database, on_postgresql, save
from tests.support.local_app import QUICK, Order, working
from tests.support.outbox import running
from tests.support.servers.pgbouncer import run_pgbouncer
from tests.support.tiers import full
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio


class Checkout(BaseModel):
    number: int


def hide_deleted(state):
    if state.is_select:
        state.statement = state.statement.options(with_loader_criteria(Item, Item.name != "deleted"))


@on_every_database
@pytest.mark.parametrize("kind", ["sync", "async"])
async def test_filters_options_and_the_engine_apply_in_handlers_and_transactions(shop):
    with Session(shop.observer) as session:
        save(session, "deleted")
        save(session, "visible")

    def inspect(session):
        names = [item.name for item in session.scalars(select(Item))]
        return names, session.autoflush, session.info["user"], session.scalar(select(literal({}, JSON)))

    shop.connect(json_serializer=lambda _: '["serialized"]')
    shop.maker.configure(autoflush=False, autobegin=False, info={"user": "system"})
    shop.app.use_sessions(shop.maker)
    event.listen(shop.events, "do_orm_execute", hide_deleted)

    async with shop.running() as handle:
        assert await handle(inspect) == (["visible"], False, "system", ["serialized"])
        assert await shop.transact(inspect) == (["visible"], False, "system", ["serialized"])


@both_kinds
async def test_a_saga_runs_in_the_applications_session(shop):
    saga = Saga("checkout", Checkout)
    commits = []
    event.listen(shop.events, "after_commit", lambda _: commits.append(shop.count("reliamq_outbox_later")))

    @saga.start(shop.orders, id=lambda order: order.account)
    def start(order: Order, saga: SagaContext) -> Checkout:
        saga.send(shop.orders, order, delay=timedelta(days=1))
        return Checkout(number=order.number)

    shop.app.include_saga(saga)
    shop.app.use_sessions(shop.maker, commit_as_savepoint=True)
    async with working(shop.app):
        await shop.orders.publish(Order(number=7))
        assert await eventually(lambda: commits) == [1]
        assert (await saga.load("ada")).state == Checkout(number=7)


@pytest.mark.parametrize("driver", ["asyncpg", *full("psycopg")])
@pytest.mark.parametrize("kind", ["async"])
async def test_a_cloud_connector_serves_handlers_and_the_relay(shop, driver, monkeypatch):
    monkeypatch.setattr("reliamq.database.connecting.connectors._engines", {})
    address = shop.url.replace(f"+{driver}", "")
    connect = asyncpg.connect if driver == "asyncpg" else psycopg.AsyncConnection.connect

    async def connector():
        return await connect(address)

    shop.connect(f"postgresql+{driver}://", async_creator=connector, isolation_level="SERIALIZABLE")
    shop.create_app(f"postgresql+{driver}://")
    shop.app.use_sessions(shop.maker)
    shop.add_handler(lambda _, session: session.add(Item(name=session.scalar(text("SHOW transaction_isolation")))))

    async with shop.app, running(shop.app.run_worker, shop.app.run_relay):
        await shop.transact(lambda session: outbox.add(session, shop.orders, Order(number=1)))
        assert await eventually(shop.names) == ["serializable"]


@pytest.mark.full
async def test_a_failure_of_the_connector_uses_no_attempt(shop):
    failures = []

    @event.listens_for(shop.engine, "do_connect")
    def fetch_token(*_):
        if failures:
            raise failures.pop()

    shop.app.use_sessions(shop.maker)
    async with shop.running() as handle:
        await handle(lambda _: None)
        shop.engine.dispose()
        failures.append(RuntimeError("the token service is down"))
        assert await handle(lambda _: "handled") == "handled"
    assert not failures


@on_postgresql
@both_kinds
async def test_state_that_a_handler_leaves_does_not_reach_the_applications_requests(shop):
    shop.connect(pool_size=1, max_overflow=0)
    shop.app.use_sessions(shop.maker)

    def read(session):
        return tuple(session.execute(text("SELECT pg_backend_pid(), current_setting('work_mem')")).one())

    async with shop.running() as handle:
        before = await handle(read)
        assert await handle(read) == before
        await handle(lambda session: session.execute(text("SET work_mem = '77MB'")))
        assert (await shop.transact(read))[1] == before[1]


@pytest.mark.full("postgresql")
@pytest.mark.parametrize("driver", ["psycopg"])
@pytest.mark.parametrize("kind", ["sync", "async"])
async def test_state_does_not_stay_on_the_server_connections_of_pgbouncer(shop, postgresql_url):
    def change(name, session):
        before = session.scalar(text("SHOW work_mem"))
        session.execute(text("SET work_mem = '77MB'"))
        save(session, name)
        return before

    with run_pgbouncer(postgresql_url) as pooled:
        shop.connect(pooled, connect_args={"prepare_threshold": None})
        shop.app.use_sessions(shop.maker, commit_as_savepoint=True)
        async with shop.running() as handle:
            assert [await handle(partial(change, name)) for name in "abcd"] == ["4MB"] * 4

    assert shop.names() == list("abcd")


@pytest.mark.full("postgresql")
async def test_the_server_detects_a_lost_worker_even_after_a_failed_first_attempt(postgresql_broker_server):
    with postgresql_broker_server.fresh_database() as url:
        shop = Shop(url, "sync")
        shop.app.use_sessions(shop.maker)
        async with shop.running() as handle:
            await handle(lambda _: 1 / 0)
            seconds = [await handle(lambda session: session.scalar(text("SHOW tcp_keepalives_idle"))) for _ in range(3)]
        shop.engine.dispose()

    assert seconds == ["10"] * 3


@on_postgresql
@both_kinds
async def test_blocked_handlers_leave_connections_for_another_topic_and_for_requests(shop):
    release = threading.Event()
    started = []

    def block(order, _session):
        started.append(order.account)
        await_only(eventually(release.is_set)) if shop.is_async else release.wait(TIMEOUT_SECONDS)

    shop.connect(pool_size=3, max_overflow=1)
    shop.app.use_sessions(shop.maker)
    other = shop.app.topic("other", Order)
    for topic in (shop.orders, other):
        shop.add_handler(block, topic, retry=Backoff(attempts=1))

    async with working(shop.app):
        for number in range(6):
            await shop.orders.publish(Order(number=number, account="busy"))
        await eventually(lambda: len(started) >= 2)
        await other.publish(Order(number=0, account="other"))
        await eventually(lambda: len(started) >= 3)
        await shop.transact(lambda session: save(session, "request"))
        assert started == ["busy", "busy", "other"]

        release.set()
        await eventually(lambda: shop.count("reliamq_processed") == 7)


@pytest.mark.full
@on_postgresql
@both_kinds
async def test_each_tenant_gets_the_applications_session_on_its_own_tables(shop, tmp_path):
    separate = Shop(f"sqlite:///{tmp_path}/globex.db", "sync")
    with shop.observer.begin() as connection:
        connection.execute(text("CREATE SCHEMA acme"))
        Base.metadata.create_all(connection.execution_options(schema_translate_map={None: "acme"}))

    shop.create_app(tenants=lambda: [Tenant(name="acme", schema="acme"), Tenant(name="globex", database=separate.url)])
    shop.maker.configure(info={"user": "system"}, binds={Base: shop.engine})
    shop.app.use_sessions(shop.maker, commit_as_savepoint=True)
    async with shop.running() as handle:
        for tenant in ("acme", "globex"):
            await handle(lambda session: save(session, session.info["user"]), tenant)
            await shop.transact(lambda session: save(session, "block"), tenant)

    assert (shop.names(), shop.count("acme.item"), separate.names()) == ([], 2, ["block", "system"])


@both_kinds
async def test_the_harness_uses_the_sessionmaker_on_its_own_database(shop):
    seen = []
    shop.maker.configure(info={"user": "system"}, binds={Base: shop.engine})
    shop.app.use_sessions(shop.maker, commit_as_savepoint=True)
    shop.add_handler(lambda _, session: seen.append(save(session, session.info["user"]).name))

    async with testing.run(shop.app, metadata=Base.metadata) as stage:
        await shop.orders.publish(Order(number=1))
        await stage.settled()

    assert (seen, shop.names()) == (["system"], [])


async def test_the_context_cannot_suppress_a_handlers_error(shop):
    shop.app.use_sessions(shop.maker, context=lambda: suppress(ZeroDivisionError))
    async with shop.running() as handle:
        assert isinstance(await handle(lambda _: 1 / 0), ZeroDivisionError)


@both_kinds
async def test_an_engine_on_another_database_is_refused(shop, tmp_path):
    shop.connect(f"sqlite:///{tmp_path}/other.db")
    shop.app.use_sessions(shop.maker)
    shop.add_handler(lambda order, session: None)

    async with shop.app:
        for start in (shop.app.run_worker, shop.app.run_relay, shop.transact):
            with pytest.raises(ConfigurationError, match=r"its database is .*other\.db', not .*app\.db'"):
                await start(anyio.Event())


@pytest.mark.parametrize("driver", ["psycopg"])
async def test_engine_options_that_could_lose_messages_are_refused(shop):
    async with shop.app:
        for options, problem in [
            ({"connect_args": {"options": "-csearch_path=other"}}, "schema of the outbox is None, not 'public'"),
            ({"connect_args": {"options": "-csynchronous_commit=off"}}, "synchronous_commit is 'off'"),
            ({"connect_args": {"autocommit": True}}, "autocommit mode"),
            ({"isolation_level": "AUTOCOMMIT"}, "autocommit mode"),
        ]:
            shop.connect(**options)
            shop.app.use_sessions(shop.maker)
            with pytest.raises(ConfigurationError, match=problem):
                await shop.transact(lambda session: None)


async def test_mistakes_in_the_setup_are_named(shop):
    with pytest.raises(ConfigurationError, match=r"such as sessionmaker\(engine\)"):
        shop.app.use_sessions(shop.engine)
    with pytest.raises(ConfigurationError, match="without parentheses"):
        shop.app.use_sessions(shop.maker, context=suppress(OSError))
    with pytest.raises(ConfigurationError, match="remove twophase=True"):
        shop.app.use_sessions(sessionmaker(twophase=True))
    with pytest.raises(ConfigurationError, match="not Django's"):
        Reliamq(transactions=object).use_sessions(shop.maker)

    without_database = Reliamq(Settings(broker="memory://"))
    without_database.use_sessions(shop.maker)
    with pytest.raises(ConfigurationError, match="set RELIAMQ_DATABASE"):
        await without_database.__aenter__()

    @shop.app.on_connect
    def set_up(connection: DBAPIConnection): ...

    shop.app.use_sessions(shop.maker)
    with pytest.raises(ConfigurationError, match="'connect' event"):
        await shop.app.__aenter__()


async def test_a_message_after_a_helpers_real_commit_is_not_discarded_silently(shop, caplog):
    await shop.app.create_tables()
    for end, warnings in [(Session.commit, 0), (Session.rollback, 0), (Session.close, 1)]:
        with shop.maker() as session:
            save(session, end.__name__)
            outbox.add(session, shop.orders, Order(number=1))
            end(session)
        assert caplog.text.count("call outbox.add before that commit") == warnings


@on_postgresql
@both_kinds
async def test_a_duplicate_does_not_run_the_commit_listeners_again(shop):
    commits = []
    event.listen(shop.events, "before_commit", commits.append)
    shop.app.use_sessions(shop.maker)
    shop.add_handler(lambda order, session: None)

    @shop.app.middleware
    async def deliver_twice(delivery, call_next):
        await call_next()
        await call_next()
        commits.append("done")

    async with working(shop.app):
        await shop.orders.publish(Order(number=1))
        await eventually(lambda: "done" in commits)
    assert len(commits) == 2


@both_kinds
async def test_a_shared_commit_is_refused_if_a_listener_expects_one_for_each_message(shop):
    event.listen(shop.events, "before_commit", lambda _: None)
    shop.app.use_sessions(shop.maker)
    shop.add_handler(lambda order, session: None, batch=Batch())

    with pytest.raises(ConfigurationError, match="remove batch=, or take a list"):
        await shop.app.__aenter__()


async def test_a_retry_does_not_commit_what_a_failed_attempt_left_in_the_scoped_session(shop):
    scoped = scoped_session(shop.maker)
    shop.app.use_sessions(scoped)

    @shop.app.handler(shop.orders, group="g", effects="lease", retry=QUICK)
    def handle(order: Order, delivery: Delivery):
        scoped.add(Item(name=f"attempt {delivery.attempt}"))
        assert delivery.attempt > 1
        scoped.commit()

    async with working(shop.app):
        await shop.orders.publish(Order(number=1))
        assert await eventually(shop.names) == ["attempt 2"]
