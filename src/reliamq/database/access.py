"""The isolation level and the read-only connections of reliamq's own queries."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine

from reliamq.database.faults import permanent_errors
from reliamq.database.sqlite.configuration import READING

__all__ = ["connect_for_reading", "read_committed"]


def read_committed(engine: AsyncEngine) -> AsyncEngine:
    """Return the engine with the isolation level READ COMMITTED. SQLite has no such level, and stays as it is."""
    return engine if engine.dialect.name == "sqlite" else engine.execution_options(isolation_level="READ COMMITTED")


@asynccontextmanager
async def connect_for_reading(engine: AsyncEngine) -> AsyncIterator[AsyncConnection]:
    """Yield a connection that takes no write lock on SQLite. Errors are translated as by `permanent_errors`."""
    with permanent_errors(engine.url):
        async with engine.execution_options(**{READING: True}).connect() as connection:
            yield connection
