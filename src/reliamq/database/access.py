"""The isolation level and the read-only connections of reliamq's own queries."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine

from reliamq.database.faults import permanent_errors
from reliamq.database.sqlite.configuration import READING

__all__ = ["connect_for_reading", "connect_without_transaction", "read_committed"]


def read_committed(engine: AsyncEngine) -> AsyncEngine:
    """Return the engine with the isolation level READ COMMITTED. SQLite has no such level, and stays as it is."""
    return engine if engine.dialect.name == "sqlite" else engine.execution_options(isolation_level="READ COMMITTED")


@asynccontextmanager
async def connect_for_reading(engine: AsyncEngine, *, autocommit: bool = False) -> AsyncIterator[AsyncConnection]:
    """Yield a connection that takes no write lock on SQLite. Errors are translated as by `permanent_errors`.

    With `autocommit`, it comes from `connect_without_transaction`.
    """
    reading = engine.execution_options(**{READING: True})
    with permanent_errors(engine.url):
        async with connect_without_transaction(engine) if autocommit else reading.connect() as connection:
            yield connection


@asynccontextmanager
async def connect_without_transaction(engine: AsyncEngine) -> AsyncIterator[AsyncConnection]:
    """Yield a connection for queries that need not share a transaction. It takes no write lock on SQLite.

    With psycopg, a query then takes one round trip instead of three. The other drivers keep their transactions: MySQL
    needs a round trip to enable autocommit, and a pooler could separate asyncpg's statement from its preparation.
    """
    async with engine.connect() as connection:
        if engine.dialect.driver == "psycopg":
            yield await connection.execution_options(isolation_level="AUTOCOMMIT")
        else:
            yield await connection.execution_options(**{READING: True})
