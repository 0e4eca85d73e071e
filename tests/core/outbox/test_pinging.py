"""A connection from the pool is tested before a transaction."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from math import inf
from typing import Any

import anyio
import pytest
from sqlalchemy import Connection, Engine, make_url, text
from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.database import MYSQL as MYSQL_DIALECTS
from reliamq.database.safeguards import pinging
from tests.support.databases import MYSQL
from tests.support.servers.cluster import free_ports
from tests.support.servers.postgresql import PORTS, PostgresqlServer, run_postgresql
from tests.support.tiers import full
from tests.support.waiting import wait_until

pytestmark = pytest.mark.anyio
on_servers = pytest.mark.parametrize("database", ["psycopg", *full("asyncpg"), MYSQL], indirect=True)
LAST_STATEMENT = text("SELECT query FROM pg_stat_activity WHERE pid = :number")


@pytest.fixture(autouse=True)
def every_use_is_recent(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a slow machine would ping because of the time that has passed."""
    monkeypatch.setattr(pinging, "RECENT_SECONDS", inf)


def connection_id(connection: Connection) -> int:
    is_mysql = connection.dialect.name in MYSQL_DIALECTS
    return connection.scalar(text("SELECT connection_id()" if is_mysql else "SELECT pg_backend_pid()"))


def terminate(connection: Connection, number: int) -> None:
    """Terminate another connection, and wait until it is gone."""
    if connection.dialect.name not in MYSQL_DIALECTS:
        connection.execute(text(f"SELECT pg_terminate_backend({number}, 5000)"))
        return
    connection.execute(text(f"KILL {number}"))
    is_connected = text(f"SELECT count(*) FROM information_schema.processlist WHERE id = {number}")
    wait_until(lambda: not connection.scalar(is_connected))


@on_servers
@pytest.mark.parametrize("seconds", [0, 0.1], ids=["unnoticed by the event loop", "noticed"])
async def test_a_connection_that_the_server_ended_right_after_its_use_is_replaced(
    engine: AsyncEngine, sync_engine: Engine, seconds: float
) -> None:
    async with engine.connect() as connection:
        number = await connection.run_sync(connection_id)
    with sync_engine.connect() as other:
        terminate(other, number)
    if seconds:
        await anyio.sleep(seconds)

    async with engine.connect() as connection:
        assert await connection.run_sync(connection_id) != number


@on_servers
async def test_a_terminated_connection_of_a_sync_driver_is_replaced(engine: AsyncEngine, sync_engine: Engine) -> None:
    with sync_engine.connect() as connection:
        number = connection_id(connection)
    async with engine.connect() as other:
        await other.run_sync(terminate, number)

    with sync_engine.connect() as connection:
        assert connection_id(connection) != number


@pytest.fixture(scope="module")
def tcp_server() -> Iterator[PostgresqlServer]:
    """The shared server has only a Unix socket, on which asyncpg always pings."""
    with run_postgresql(port=free_ports(1, PORTS)[0]) as server:
        yield server


@pytest.mark.full("postgresql")
@pytest.mark.xdist_group("pinging")
class TestOverTcp:
    @pytest.fixture(params=["psycopg", "asyncpg"])
    def database(self, request: pytest.FixtureRequest, tcp_server: PostgresqlServer) -> Iterator[str]:
        with tcp_server.fresh_database() as url:
            name = make_url(url).database
            yield f"postgresql+{request.param}://postgres@127.0.0.1:{tcp_server.port}/{name}"

    @pytest.mark.parametrize("is_recent", [False, True])
    async def test_a_silent_connection_is_pinged_unless_it_was_just_used(
        self, engine: AsyncEngine, sync_engine: Engine, monkeypatch: pytest.MonkeyPatch, is_recent: bool
    ) -> None:
        monkeypatch.setattr(pinging, "RECENT_SECONDS", inf if is_recent else 0)
        async with engine.begin() as connection:
            number = await connection.run_sync(connection_id)

        async with engine.connect():
            with sync_engine.connect() as other:
                last = other.scalar(LAST_STATEMENT, {"number": number})

        can_skip = engine.dialect.driver == "psycopg" or sys.platform == "linux"
        assert last.startswith("COMMIT") == (is_recent and can_skip)

    @pytest.mark.parametrize("seconds", [0, 0.1], ids=["unnoticed by the event loop", "noticed"])
    async def test_a_connection_that_the_server_ended_is_replaced(
        self, engine: AsyncEngine, sync_engine: Engine, seconds: float
    ) -> None:
        await test_a_connection_that_the_server_ended_right_after_its_use_is_replaced(engine, sync_engine, seconds)

    @pytest.mark.parametrize("database", ["asyncpg"], indirect=True)
    async def test_a_connection_is_pinged_if_the_event_loop_has_consumed_a_message_of_the_server(
        self, engine: AsyncEngine, sync_engine: Engine
    ) -> None:
        """A notification stands in for the error that a server sends some time before it closes the socket."""
        received = anyio.Event()
        async with engine.begin() as connection:
            driver: Any = (await connection.get_raw_connection()).driver_connection
            await driver.add_listener("news", lambda *_: received.set())
            number = await connection.run_sync(connection_id)
        with sync_engine.begin() as other:
            other.execute(text("NOTIFY news"))
        await received.wait()

        async with engine.connect():
            with sync_engine.connect() as other:
                assert other.scalar(LAST_STATEMENT, {"number": number}) == "SELECT 1"
