"""pgqueuer as its tuning guide recommends: a pool for producers, a connection for the manager, and larger fetches.

With sessions, only the application's two transactions use SQLAlchemy. The job is inserted on the session's driver
connection, and the manager always runs on asyncpg.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial
from typing import Any

import anyio
import asyncpg
import pgqueuer
import psycopg
from pgqueuer import AsyncpgDriver, Queries, QueueManager
from psycopg.rows import dict_row
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession

from benchmarks.job.implementations.shared import (
    SESSION_ORDER,
    Job,
    apply_once_with_asyncpg,
    apply_once_with_session,
    create_pool,
    open_engine,
)
from benchmarks.job.workload import ASYNCPG_ORDER, CALLERS, CONCURRENCY, PlaceOrder, Servers, parameters_of, row_of
from benchmarks.orders import Order

FETCH_SIZE = 100
ENTRYPOINT = "apply"


class PgqueuerJob(Job):
    """The job with pgqueuer.

    Args:
        servers: Where the turn runs.
        library: `session` or `asyncpg`.
        driver: The driver of the sessions.
    """

    def __init__(self, servers: Servers, *, library: str, driver: str = "psycopg") -> None:
        super().__init__(servers)
        self._uses_sessions = library == "session"
        self._driver = driver

    @asynccontextmanager
    async def producer(self) -> AsyncIterator[PlaceOrder]:
        async with self._queries() as queries:
            await queries.install()

        async with self._pool(CALLERS) as pool:
            yield partial(_place_with_session if self._uses_sessions else _place_with_asyncpg, pool)

    async def serve(self, role: str, stop: anyio.Event) -> None:
        apply_once: Callable[[Any, Order], Awaitable[None]]
        apply_once = apply_once_with_session if self._uses_sessions else apply_once_with_asyncpg

        async with self._pool(CONCURRENCY) as pool, self._queries() as queries, anyio.create_task_group() as tasks:
            manager = QueueManager(queries)

            @manager.entrypoint(ENTRYPOINT)
            async def apply(job: pgqueuer.Job) -> None:
                await apply_once(pool, Order.model_validate_json(job.payload))

            tasks.start_soon(partial(manager.run, batch_size=FETCH_SIZE))
            await stop.wait()
            manager.shutdown.set()

    def _pool(self, size: int) -> AbstractAsyncContextManager[AsyncEngine | asyncpg.Pool]:
        database = self.servers.database
        return open_engine(database, self._driver, size) if self._uses_sessions else create_pool(database, size)

    @asynccontextmanager
    async def _queries(self) -> AsyncIterator[Queries]:
        connection = await asyncpg.connect(self.servers.database)
        try:
            yield Queries(AsyncpgDriver(connection))
        finally:
            await connection.close()


class _PsycopgTransaction:
    """The part of a driver that `enqueue` needs. pgqueuer's own driver for psycopg requires autocommit."""

    def __init__(self, connection: psycopg.AsyncConnection) -> None:
        self._connection = connection

    async def fetch(self, query: str, *arguments: object) -> list[dict[str, object]]:
        cursor = psycopg.AsyncRawCursor(self._connection, row_factory=dict_row)
        await cursor.execute(query, arguments)
        return await cursor.fetchall()


async def _place_with_asyncpg(pool: asyncpg.Pool, order: Order) -> None:
    async with pool.acquire() as connection, connection.transaction():
        await connection.execute(ASYNCPG_ORDER, *row_of(order))
        await Queries(AsyncpgDriver(connection)).enqueue(ENTRYPOINT, order.model_dump_json().encode())


async def _place_with_session(engine: AsyncEngine, order: Order) -> None:
    async with AsyncSession(engine) as session:
        await session.execute(SESSION_ORDER, parameters_of(order))
        connection = session.sync_session.connection().connection.driver_connection
        driver = AsyncpgDriver(connection) if engine.driver == "asyncpg" else _PsycopgTransaction(connection)
        await Queries(driver).enqueue(ENTRYPOINT, order.model_dump_json().encode())
        await session.commit()
