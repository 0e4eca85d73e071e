"""How fast relays empty an outbox in PostgreSQL, whoever they are."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Coroutine, Sequence
from contextlib import AsyncExitStack, asynccontextmanager

import anyio
from sqlalchemy import make_url
from sqlalchemy.ext.asyncio import AsyncEngine, create_async_engine

from benchmarks.measuring import Reading, now, reading_since
from benchmarks.postgresql import Postgresql

CONNECTIONS = 40


@asynccontextmanager
async def asyncpg_engine(database: Postgresql) -> AsyncIterator[AsyncEngine]:
    """Give the ``with`` block an engine for a peer.  Its connections are open, so that opening them is not timed."""
    engine = create_async_engine(make_url(database.url).set(drivername="postgresql+asyncpg"), pool_size=CONNECTIONS)
    try:
        async with AsyncExitStack() as stack:
            for _ in range(CONNECTIONS):
                await stack.enter_async_context(engine.connect())
        yield engine
    finally:
        await engine.dispose()


async def tidy(database: Postgresql) -> None:
    """Do what autovacuum does sooner or later, so that it does not come in somebody's turn."""
    async with database.connected() as connection:
        await connection.execute("VACUUM ANALYZE")


async def drained(
    database: Postgresql, waiting: str, rows: int, relays: Sequence[Coroutine[None, None, None]], stop: anyio.Event
) -> Reading:
    """Run relays until the query ``waiting`` finds none of so many rows; then set ``stop``, and let them end."""
    async with database.connected() as connection, asyncio.TaskGroup() as tasks:
        began = now()
        for relay in relays:
            tasks.create_task(relay)
        while await connection.fetchval(f"SELECT EXISTS ({waiting})"):  # noqa: ASYNC110  # no relay tells
            await asyncio.sleep(0.02)
        reading = reading_since(began, rows)
        stop.set()
    return reading
