"""The default retry policy recognizes the errors that real clients and a real database raise in an outage."""

from __future__ import annotations

import urllib.request

import anyio
import asyncpg
import httpx
import psycopg
import pymysql
import pytest
import redis
import requests
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import Reliamq, Settings
from reliamq.testing import run
from tests.core.database.conftest import both_drivers, with_driver
from tests.support.local_app import Order
from tests.support.servers.closed_port import CLOSED_ADDRESS

pytestmark = [pytest.mark.anyio, pytest.mark.full]
HOST, _, PORT = CLOSED_ADDRESS.partition(":")
URL = f"http://{CLOSED_ADDRESS}/"


def call_requests() -> None:
    with requests.Session() as session:
        session.trust_env = False
        session.get(URL)


CLIENTS = {
    "httpx": lambda: httpx.get(URL, trust_env=False),
    "requests": call_requests,
    "urllib": lambda: urllib.request.build_opener(urllib.request.ProxyHandler({})).open(URL),
    "redis": lambda: redis.Connection(host=HOST, port=int(PORT)).connect(),
    "psycopg": lambda: psycopg.connect(f"postgresql://shop@{CLOSED_ADDRESS}/shop"),
    "asyncpg": lambda: anyio.run(asyncpg.connect, f"postgresql://shop@{CLOSED_ADDRESS}/shop"),
    "pymysql": lambda: pymysql.connect(host=HOST, port=int(PORT), user="shop"),
}
STATEMENTS = {
    "statement timeout": ["SET LOCAL statement_timeout = 20", "SELECT * FROM accounts"],
    "lock timeout": ["SET LOCAL lock_timeout = 20", "SELECT * FROM accounts"],
    "lost connection": ["SELECT pg_terminate_backend(pg_backend_pid())"],
    "read-only": ["DO $$ BEGIN RAISE SQLSTATE '25006'; END $$"],
}


async def test_a_refused_connection_of_any_client_makes_no_dead_letter() -> None:
    app = Reliamq(Settings(profile="production"))
    orders = app.topic("orders", Order, key=lambda order: order.account)

    @app.handler(orders, group="billing", effects="repeatable")
    def charge(order: Order) -> None:
        CLIENTS[order.account]()

    async with run(app) as stage:
        for name in CLIENTS:
            await stage.publish(orders, Order(number=1, account=name))
        await stage.advance(seconds=128)

        assert [record.reason for record in stage.dead_letters] == []
        assert len(stage.retried) == 4 * len(CLIENTS)


@both_drivers
async def test_transient_errors_of_postgresql_make_no_dead_letter(postgresql_url: str, driver: str) -> None:
    app = Reliamq(Settings(profile="production"))
    orders = app.topic("orders", Order, key=lambda order: order.account)
    statements = {**STATEMENTS, "bug": ["SELECT * FROM absent"]}

    @app.handler(orders, group="billing", effects="transaction")
    async def charge(order: Order, session: AsyncSession) -> None:
        for statement in statements[order.account]:
            await session.execute(text(statement))

    async with run(app, database=with_driver(postgresql_url, driver)) as stage:
        async with app.transaction() as session:
            await session.execute(text("CREATE TABLE accounts (id int)"))

        async with app.transaction() as session:
            await session.execute(text("LOCK TABLE accounts"))
            for name in statements:
                await stage.publish(orders, Order(number=1, account=name))
            await stage.advance(seconds=128)

        assert [orders.decode(record.message).account for record in stage.dead_letters] == ["bug"]
