"""A connection from the pool is tested before a transaction."""

from __future__ import annotations

import anyio
import pytest
from sqlalchemy import Connection, Engine, text
from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.database import MYSQL
from tests.support.databases import MARIADB

pytestmark = pytest.mark.anyio
on_servers = pytest.mark.parametrize("database", ["psycopg", "asyncpg", MARIADB], indirect=True)
LAST_STATEMENT = text("SELECT query FROM pg_stat_activity WHERE pid = :number")


def number_of(connection: Connection) -> int:
    is_mysql = connection.dialect.name in MYSQL
    return connection.scalar(text("SELECT connection_id()" if is_mysql else "SELECT pg_backend_pid()"))


def end(connection: Connection, number: int) -> None:
    """Let the server end another connection, and wait until it has."""
    if connection.dialect.name not in MYSQL:
        connection.execute(text(f"SELECT pg_terminate_backend({number}, 5000)"))
        return
    connection.execute(text(f"KILL {number}"))
    while connection.scalar(text(f"SELECT count(*) FROM information_schema.processlist WHERE id = {number}")):
        pass


@on_servers
@pytest.mark.parametrize("seconds", [0, 0.1], ids=["unnoticed by the event loop", "noticed"])
async def test_a_connection_that_the_server_ended_right_after_its_use_is_replaced(
    engine: AsyncEngine, sync_engine: Engine, seconds: float
) -> None:
    async with engine.connect() as connection:
        number = await connection.run_sync(number_of)
    with sync_engine.connect() as other:
        end(other, number)
    if seconds:
        await anyio.sleep(seconds)

    async with engine.connect() as connection:
        assert await connection.run_sync(number_of) != number


@on_servers
async def test_so_is_a_connection_of_a_synchronous_driver(engine: AsyncEngine, sync_engine: Engine) -> None:
    with sync_engine.connect() as connection:
        number = number_of(connection)
    async with engine.connect() as other:
        await other.run_sync(end, number)

    with sync_engine.connect() as connection:
        assert number_of(connection) != number


@pytest.mark.parametrize("database", ["psycopg", "asyncpg"], indirect=True)
async def test_a_connection_is_tested_even_right_after_its_use(engine: AsyncEngine, sync_engine: Engine) -> None:
    async with engine.begin() as connection:
        number = await connection.run_sync(number_of)

    async with engine.connect():
        with sync_engine.connect() as other:
            last = other.scalar(LAST_STATEMENT, {"number": number})

    assert not last.startswith("COMMIT")
