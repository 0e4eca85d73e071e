"""The pools for transactions follow the load, and a full server delays a transaction instead of failing it."""

import asyncio
import uuid
from contextlib import aclosing
from unittest.mock import patch

import psycopg
import pytest
from sqlalchemy import make_url, text
from sqlalchemy.exc import OperationalError
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import Reliamq, Settings, Tenant, sync
from reliamq.backends import open_backend
from reliamq.database.autocommit import Autocommit
from reliamq.database.pools import open_shrinking_engine
from reliamq.logkit import Record
from reliamq.runtime.log_throttle import LogThrottle
from reliamq.runtime.tasks import gather_all
from tests.core.native.conftest import CLASSES, value_of
from tests.support.outbox import running
from tests.support.tenants import Order, sql
from tests.support.tiers import full
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio

each_kind = pytest.mark.parametrize(
    "kind", ["AsyncSession", "asyncpg.Connection", *full("Session", "psycopg.AsyncConnection", "psycopg.Connection")]
)
PROCESS_ID = "SELECT pg_backend_pid()"


def new_app(url, tenants=None):
    return Reliamq(Settings(broker=f"memory://{uuid.uuid4().hex}", database=url), tenants=tenants)


async def transact(app, kind, query=PROCESS_ID, tenant=None):
    def in_thread():
        with sync.transaction(app, CLASSES.get(kind), tenant=tenant) as resource:
            return resource.execute(query if kind in CLASSES else text(query)).fetchone()[0]

    if kind in ("Session", "psycopg.Connection"):
        return await asyncio.to_thread(in_thread)
    async with app.transaction(CLASSES.get(kind), tenant=tenant) as resource:
        return await value_of(resource, query) if kind in CLASSES else await resource.scalar(text(query))


async def wait_until_one_is_left(url, pids):
    query = f"SELECT pid FROM pg_stat_activity WHERE pid IN {tuple(pids)}"

    async def is_one_left():
        return len(await sql(url, query)) == 1

    await eventually(is_one_left)


@each_kind
async def test_a_pool_keeps_only_one_connection_after_a_burst(kind, postgresql_url, monkeypatch):
    monkeypatch.setattr("reliamq.database.pools.IDLE_SECONDS", 0.1)

    async def are_all_waiting():
        query = "SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'advisory'"
        return len(await sql(postgresql_url, query)) == 3

    async with new_app(postgresql_url) as app:
        with psycopg.connect(postgresql_url) as blocker:
            blocker.execute("SELECT pg_advisory_xact_lock(1)")
            burst = asyncio.gather(*(transact(app, kind, f"{PROCESS_ID}, pg_advisory_xact_lock(1)") for _ in range(3)))
            await eventually(are_all_waiting)
        pids = await burst

        await wait_until_one_is_left(postgresql_url, pids)

        assert await transact(app, kind) in pids


async def test_a_worker_keeps_only_one_connection_for_handlers_after_a_burst(postgresql_url, monkeypatch):
    monkeypatch.setattr("reliamq.database.pools.IDLE_SECONDS", 0.1)
    app = new_app(postgresql_url)
    orders = app.topic("orders", Order)
    pids = set()

    @app.handler(orders, group="books", effects="transaction")
    async def book(order: Order, session: AsyncSession) -> None:
        pids.add(await session.scalar(text(PROCESS_ID)))
        await eventually(lambda: len(pids) == 3)

    async with app, running(app.run_worker):
        for number in range(3):
            await orders.publish(Order(number=number))
        await eventually(lambda: len(pids) == 3)

        await wait_until_one_is_left(postgresql_url, pids)


@pytest.mark.full
async def test_a_tenants_pool_does_not_reconnect_under_load(postgresql_url):
    all_connected = asyncio.Barrier(8)

    async def transact_together():
        async with app.transaction(tenant="acme") as session:
            pid = await session.scalar(text(PROCESS_ID))
            await all_connected.wait()
            return pid

    async with new_app(None, lambda: [Tenant("acme", database=postgresql_url)]) as app:
        first, second = [set(await asyncio.gather(*(transact_together() for _ in range(8)))) for _ in range(2)]

    assert first == second


@pytest.fixture
def has_waited(caplog, monkeypatch):
    monkeypatch.setattr("reliamq.database.connecting.server_limit._throttle", LogThrottle())
    return lambda: "waiting for a database connection" in caplog.text and "too many connections" in caplog.text


@each_kind
@pytest.mark.parametrize("tenant", [None, *full("acme")])
async def test_a_transaction_waits_until_the_server_has_room(kind, tenant, limited_url, set_limit, has_waited):
    async with new_app(limited_url, tenant and (lambda: [Tenant(tenant)])) as app:
        await set_limit(0)
        transaction = asyncio.create_task(transact(app, kind, "SELECT 7", tenant))
        await eventually(lambda: has_waited() or transaction.done())
        await set_limit(-1)

        assert await transaction == 7
        assert has_waited()


@each_kind
async def test_transactions_share_the_last_connection(kind, limited_url, set_limit):
    async with new_app(limited_url) as app:
        await set_limit(1)

        results = await asyncio.gather(*(transact(app, kind, f"SELECT {number}") for number in range(5)))

    assert results == list(range(5))


async def forbid_logins(admin_url, url):
    await sql(admin_url, f"ALTER ROLE {make_url(url).username} NOLOGIN")


@each_kind
@pytest.mark.parametrize("tenant", [None, *full("acme")])
async def test_a_pool_that_cannot_grow_shares_its_connection(kind, tenant, postgresql_url, limited_url):
    async def send_requests():
        return [await transact(app, kind, f"{PROCESS_ID}, pg_sleep(0.01)", tenant) for _ in range(3)]

    async def has_grown():
        return len({pid for pids in await asyncio.gather(send_requests(), send_requests()) for pid in pids}) > 1

    async with new_app(limited_url, tenant and (lambda: [Tenant(tenant)])) as app:
        pid = await transact(app, kind, tenant=tenant)
        await forbid_logins(postgresql_url, limited_url)

        assert await asyncio.gather(*(send_requests() for _ in range(4)), return_exceptions=True) == [[pid] * 3] * 4

        await sql(postgresql_url, f"ALTER ROLE {make_url(limited_url).username} LOGIN")
        await eventually(has_grown)


@pytest.mark.full
@each_kind
async def test_the_wait_ends_with_the_last_open_connection(kind, postgresql_url, limited_url, monkeypatch):
    monkeypatch.setattr("reliamq.database.elastic_pool.WAIT_SECONDS", 3600)
    monkeypatch.setattr("reliamq.database.native.pool.WAIT_SECONDS", 3600)
    query = "SELECT pg_sleep(0.3), pg_terminate_backend(pg_backend_pid()), pg_sleep(10)"

    async with new_app(limited_url) as app:
        await transact(app, kind)
        await forbid_logins(postgresql_url, limited_url)

        errors = await asyncio.gather(*(transact(app, kind, query) for _ in range(3)), return_exceptions=True)

    assert sum("not permitted to log in" in str(error) for error in errors) == 2


@pytest.mark.full
async def test_postgresql_as_the_broker_shares_its_connections(postgresql_url, limited_url):
    url = make_url(limited_url)
    await sql(postgresql_url, f'GRANT CREATE ON DATABASE "{url.database}" TO {url.username}')

    async with aclosing(open_backend(limited_url).make_log()) as log:
        await log.create([])
        await forbid_logins(postgresql_url, limited_url)

        await gather_all(log.append(f"topic-{number}", [Record(0, None, {}, b"")]) for number in range(8))


async def test_a_refused_connection_does_not_hide_an_open_one(limited_url, set_limit):
    async def read_pid():
        async with engine.connect() as connection:
            return await connection.scalar(text(PROCESS_ID))

    async with open_shrinking_engine(limited_url) as engine:
        async with engine.connect() as kept, engine.connect() as lost:
            pid = await kept.scalar(text(PROCESS_ID))
            await kept.close()
            await lost.invalidate()
        await set_limit(0)

        assert await asyncio.gather(read_pid(), read_pid(), read_pid()) == [pid] * 3


async def test_a_transaction_fails_with_the_servers_reason_after_the_wait(limited_url, set_limit, monkeypatch):
    monkeypatch.setattr("reliamq.database.connecting.server_limit.WAIT_SECONDS", 0.1)

    async with new_app(limited_url) as app:
        await set_limit(0)
        with pytest.raises(OperationalError, match="too many connections"):
            await transact(app, "AsyncSession")


async def test_a_process_starts_once_the_server_has_room(limited_url, set_limit, has_waited):
    async def start():
        async with new_app(limited_url) as app:
            return app.is_open

    await set_limit(0)
    starting = asyncio.create_task(start())
    await eventually(lambda: has_waited() or starting.done())
    await set_limit(-1)

    assert await starting


async def test_a_checkout_that_waits_for_a_full_server_gets_the_only_connection_of_a_relay(limited_url, set_limit):
    pid = text(PROCESS_ID)
    await set_limit(1)

    async def read_pid():
        async with engine.connect() as connection:
            return await connection.scalar(pid)

    async with open_shrinking_engine(limited_url) as engine:
        async with Autocommit(engine).connect() as relay:
            used = await relay.scalar(pid)
            with patch.object(engine.dialect, "connect", wraps=engine.dialect.connect) as connect:
                waiting = asyncio.create_task(read_pid())
                await eventually(lambda: connect.called)  # the server refuses this second connection

        while not waiting.done():  # a busy relay must not keep the connection for its own statements
            async with Autocommit(engine).connect() as relay:
                await relay.scalar(pid)
        assert await waiting == used


async def test_the_idle_timer_does_not_make_a_relay_open_a_second_connection(postgresql_url, monkeypatch):
    monkeypatch.setattr("reliamq.database.pools.IDLE_SECONDS", 0.002)
    pids = set()

    async with open_shrinking_engine(postgresql_url) as engine:
        for _ in range(300):
            async with Autocommit(engine).connect() as relay:
                pids.add(await relay.scalar(text(PROCESS_ID)))
            await asyncio.sleep(0.001)

    assert len(pids) == 1
