"""Nothing that a transaction leaves on a pooled connection reaches the connection's next user."""

from __future__ import annotations

import json
from typing import Any

import asyncpg
import pytest
from psycopg.types.json import set_json_loads
from sqlalchemy import func, make_url, select

from reliamq import Tenant, outbox
from tests.core.native.conftest import Order, add, maybe_await
from tests.support.databases import MYSQL
from tests.support.servers.pgbouncer import run_pgbouncer
from tests.support.tenants import sql
from tests.support.waiting import eventually

from .conftest import Worker, driver_of, execute, on_postgresql, with_sessions

pytestmark = pytest.mark.anyio

PROCESS = "SELECT pg_backend_pid()"
ADVISORY_LOCKS = (
    "SELECT 1 FROM pg_locks JOIN pg_database ON database = oid WHERE objid = 7 AND datname = current_database()"
)
CHANGES = {  # each with a query that shows it
    "postgresql": {
        "SET work_mem = '77MB'": "SHOW work_mem",
        "SET search_path = elsewhere": "SHOW search_path",
        "SELECT set_config('shop.user', 'a', false)": "SELECT current_setting('shop.user', true)",
        "CREATE TEMP TABLE scratch (id int)": "SELECT to_regclass('scratch') IS NULL",
    },
    "mysql": {
        "SET time_zone = '+05:00'": "SELECT @@time_zone",
        "SELECT 1 INTO @total": "SELECT @total",
        "SELECT GET_LOCK('job', 0)": "SELECT IS_USED_LOCK('job') <=> CONNECTION_ID()",
    },
    "sqlite": {
        "PRAGMA case_sensitive_like = ON": "SELECT 'a' LIKE 'A'",
        "CREATE TEMP TABLE scratch (id int)": "SELECT count(*) FROM sqlite_temp_master",
    },
}


async def assert_changes_do_not_last(worker: Worker, url: str) -> None:
    for change, query in CHANGES[make_url(url).get_backend_name().replace("mariadb", "mysql")].items():
        before = await worker.execute(query)
        assert await worker.execute(change, query) != before, change
        assert await worker.execute(query) == before, change


async def assert_a_failure_leaves_no_lock(worker: Worker, url: str) -> None:
    async def is_unlocked() -> bool:
        return not await sql(url, ADVISORY_LOCKS)

    with pytest.raises(Exception, match="division by zero"):
        await worker.execute("SELECT pg_advisory_lock(7)", "SELECT 1 / 0")
    await eventually(is_unlocked)


@on_postgresql
async def test_postgresql_state_ends_with_its_handler(url: str, kind: str, caplog: pytest.LogCaptureFixture) -> None:
    await sql(url, "CREATE FUNCTION move() RETURNS text RETURN set_config('search_path', 'elsewhere', false)")

    async with Worker(url, kind).running() as worker:
        await assert_changes_do_not_last(worker, url)
        await assert_a_failure_leaves_no_lock(worker, url)

        await worker.execute("SELECT move()")
        assert await worker.execute("SELECT current_schema()") == "public"

    assert caplog.text.count("(SET without LOCAL)") == 1


@with_sessions
@pytest.mark.parametrize("driver", ["sqlite", MYSQL])
async def test_state_ends_with_its_handler_on_other_databases(url: str, kind: str) -> None:
    async with Worker(url, kind).running() as worker:
        await assert_changes_do_not_last(worker, url)
        assert await worker.handle(driver_of) is await worker.handle(driver_of)


@pytest.mark.full
@on_postgresql
async def test_a_codec_ends_with_its_handler(url: str, kind: str) -> None:
    query = "SELECT CAST('[1]' AS jsonb)"

    async def register(resource: Any) -> Any:
        driver = await driver_of(resource)
        if isinstance(driver, asyncpg.Connection):
            await driver.set_type_codec("jsonb", encoder=json.dumps, decoder=lambda _: "custom", schema="pg_catalog")
        else:
            set_json_loads(lambda _: "custom", driver)
        return await execute(resource, query)

    async with Worker(url, kind).running() as worker:
        assert await worker.handle(register) == "custom"
        assert await worker.execute(query) in ("[1]", [1])


@pytest.mark.full
@on_postgresql
@pytest.mark.parametrize("tenant", [Tenant("acme", schema="acme"), None], ids=["tenant", "no tenant"])
async def test_local_changes_keep_the_connection(url: str, kind: str, tenant: Tenant | None) -> None:
    await sql(url, "CREATE SCHEMA acme")
    worker = Worker(url, kind, tenant=tenant)
    receipts = worker.app.topic("receipts", Order, key=lambda order: order.name)

    async def work(resource: Any) -> Any:
        await execute(resource, "SET LOCAL TimeZone = 'Asia/Tokyo'")
        await execute(resource, "CREATE TEMP TABLE scratch (id int) ON COMMIT DROP")
        if "Session" in kind:
            await maybe_await(resource.execute(select(func.set_config("shop.user", "a", True))))
            outbox.add(resource, receipts, Order(name="a"))
        else:
            placeholder, values = ("$1", True) if kind == "asyncpg.Connection" else ("%s", [True])
            await maybe_await(resource.execute(f"SELECT set_config('shop.user', 'a', {placeholder})", values))
            await add(resource, receipts, Order(name="a"))
        return await execute(resource, PROCESS)

    async with worker.running():
        assert await worker.handle(work) == await worker.handle(work)


@pytest.mark.full
@pytest.mark.parametrize("arguments", [(), (asyncpg.Connection,)], ids=["session", "native"])
async def test_state_ends_with_the_transaction_of_a_tenant(postgresql_url: str, arguments: Any) -> None:
    await sql(postgresql_url, "CREATE SCHEMA acme")
    async with Worker(postgresql_url, "AsyncSession", tenant=Tenant("acme", schema="acme")).app as app:
        async with app.transaction(*arguments, tenant="acme") as resource:
            await execute(resource, "SET ROLE pg_monitor")
        async with app.transaction(*arguments, tenant="acme") as resource:
            assert await execute(resource, "SELECT current_user") == "postgres"


@pytest.mark.full("postgresql")
@on_postgresql
async def test_state_does_not_stay_on_the_server_connections_of_pgbouncer(
    postgresql_url: str, driver: str, kind: str
) -> None:
    await sql(postgresql_url, "CREATE TABLE effect (id int UNIQUE DEFERRABLE INITIALLY DEFERRED)")
    insert = ("SET work_mem = '77MB'", "INSERT INTO effect VALUES (1)")

    with run_pgbouncer(postgresql_url) as pooled:
        async with Worker(pooled.replace(":", f"+{driver}:", 1), kind).running() as worker:
            await assert_changes_do_not_last(worker, pooled)
            await assert_a_failure_leaves_no_lock(worker, postgresql_url)

            await worker.execute(*insert)
            with pytest.raises(Exception, match="duplicate key"):
                await worker.execute(*insert)

            for number in (2, 3):
                async with worker.app.transaction() as session:
                    await session.connection(execution_options={"isolation_level": "SERIALIZABLE"})
                    assert await execute(session, "SHOW work_mem") != "77MB"
                    await execute(session, "SET work_mem = '77MB'")
                    await execute(session, f"INSERT INTO effect VALUES ({number})")

    assert await sql(postgresql_url, "SELECT id FROM effect ORDER BY id") == [1, 2, 3]
