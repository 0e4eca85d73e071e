"""`@app.on_connect` sets up each new connection of handlers and transactions."""

from __future__ import annotations

import json
from contextlib import nullcontext
from typing import Any

import anyio
import asyncpg
import psycopg
import pytest
from psycopg.rows import dict_row
from sqlalchemy.engine.interfaces import DBAPIConnection

from reliamq import ConfigurationError, Reliamq, Tenant
from reliamq.spi import EffectBusy
from reliamq.testing import run
from tests.core.native.conftest import CLASSES, Order, add
from tests.support.databases import MYSQL
from tests.support.servers.pgbouncer import run_pgbouncer
from tests.support.tenants import sql

from .conftest import Worker, execute, on_postgresql, with_sessions

pytestmark = pytest.mark.anyio


def worker_with_hook(url: str, kind: str, statement: str) -> Worker:
    async def async_hook(connection: Any) -> None:
        await connection.execute(statement)

    def sync_hook(connection: Any) -> None:
        connection.cursor().execute(statement)

    hook = async_hook if kind in ("asyncpg.Connection", "psycopg.AsyncConnection") else sync_hook
    hook.__annotations__ = {"connection": CLASSES.get(kind, DBAPIConnection)}

    worker = Worker(url, kind)
    worker.app.on_connect(hook)
    return worker


@pytest.mark.full
@on_postgresql
async def test_the_setup_lasts_and_is_repeated_on_a_replacement(url: str, kind: str) -> None:
    async with worker_with_hook(url, kind, "SET TimeZone = 'Asia/Tokyo'").running() as worker:
        assert await worker.execute("SELECT pg_backend_pid()") == await worker.execute("SELECT pg_backend_pid()")
        assert await worker.execute("SHOW TimeZone") == "Asia/Tokyo"

        await worker.execute("RESET ALL")
        assert await worker.execute("SHOW TimeZone") == "Asia/Tokyo"


@with_sessions
@pytest.mark.parametrize("driver", ["sqlite", MYSQL])
async def test_sessions_are_set_up_on_other_databases(url: str, driver: str, kind: str) -> None:
    setup, query = (
        ("PRAGMA foreign_keys = 1", "PRAGMA foreign_keys") if driver == "sqlite" else ("SET @a = 1", "SELECT @a")
    )

    async with worker_with_hook(url, kind, setup).running() as worker:
        assert await worker.execute(query) == 1
        async with worker.app.transaction() as session:
            assert await execute(session, query) == 1


@pytest.mark.full
async def test_codecs_and_row_factories_work_with_tenants_and_the_outbox_in_the_harness(postgresql_url: str) -> None:
    app = Worker(postgresql_url, "AsyncSession", tenant=Tenant("acme", schema="acme")).app
    receipts = app.topic("receipts", Order, key=lambda order: order.name)
    seen = []

    @app.on_connect
    async def use_json(connection: asyncpg.Connection) -> None:
        await connection.set_type_codec("jsonb", encoder=json.dumps, decoder=json.loads, schema="pg_catalog")

    @app.on_connect
    async def use_dicts(connection: psycopg.AsyncConnection[Any]) -> None:
        connection.row_factory = dict_row

    @app.handler(receipts, group="mail", effects="transaction")
    async def mail(order: Order, connection: asyncpg.Connection) -> None:
        seen.append(await connection.fetchval("SELECT $1::jsonb", {"name": order.name}))

    async with run(app, database=postgresql_url) as stage:
        for connection_class in (asyncpg.Connection, psycopg.AsyncConnection):
            async with app.transaction(connection_class, tenant="acme") as connection:
                await add(connection, receipts, Order(name="a"))
        await stage.settled()

    assert seen == [{"name": "a"}] * 2


@pytest.mark.full
@on_postgresql
async def test_a_failing_hook_stops_the_start_and_is_an_outage_later(url: str, kind: str) -> None:
    worker = worker_with_hook(url, kind, "SELECT * FROM needed")
    async with worker.app:
        with pytest.raises(ConfigurationError, match=r"sync_hook failed.*needed"):
            await worker.app.run_worker(anyio.Event())

    await sql(url, "CREATE TABLE needed ()")
    async with worker.running():
        await worker.execute("DROP TABLE needed", "RESET ALL")
        with pytest.raises(EffectBusy, match="sync_hook failed"):
            await worker.execute("SELECT 1")


@pytest.mark.full("postgresql")
@on_postgresql
async def test_behind_pgbouncer_a_hook_may_not_change_settings(postgresql_url: str, driver: str, kind: str) -> None:
    with run_pgbouncer(postgresql_url) as pooled:
        url = pooled.replace(":", f"+{driver}:", 1)
        async with worker_with_hook(url, kind, "SET work_mem = '77MB'").app as app:
            with pytest.raises(ConfigurationError, match="ALTER ROLE"):
                await app.run_worker(anyio.Event())

        worker = worker_with_hook(url, kind, "SELECT 1")

        @worker.app.on_connect
        async def look_up_types(connection: asyncpg.Connection) -> None:
            await connection.set_type_codec("jsonb", encoder=json.dumps, decoder=json.loads, schema="pg_catalog")
            await connection.fetch("SELECT ARRAY[now()]")

        async with worker.running():
            assert await worker.execute("SHOW work_mem") != "77MB"


def test_a_hook_that_would_never_run_is_refused() -> None:
    def untyped(connection: Any) -> None: ...
    def not_async(connection: asyncpg.Connection) -> None: ...
    async def not_plain(connection: DBAPIConnection) -> None: ...

    def generator(connection: DBAPIConnection) -> Any:
        yield

    reasons = {untyped: "type selects", not_async: "an async def", not_plain: "a plain def", generator: "the yield"}
    for hook, reason in reasons.items():
        with pytest.raises(ConfigurationError, match=reason):
            Reliamq().on_connect(hook)

    with pytest.raises(ConfigurationError, match="connection_created"):
        Reliamq(transactions=nullcontext).on_connect(untyped)
