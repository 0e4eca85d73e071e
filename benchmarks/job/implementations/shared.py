"""The interface of an implementation, and the database code that the peers share."""

from __future__ import annotations

import asyncio
import gc
import signal
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager
from functools import partial
from typing import ClassVar

import anyio
import asyncpg
from sqlalchemy import make_url, text
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession, create_async_engine

from benchmarks.job.workload import (
    ASYNCPG_EFFECT,
    CALLERS,
    CONCURRENCY,
    INSERT_PROCESSED,
    MAX_PENDING,
    SQLALCHEMY_EFFECT,
    SQLALCHEMY_ORDER,
    WORKER,
    PlaceOrder,
    Servers,
    parameters_of,
    row_of,
)
from benchmarks.orders import Order

SESSION_ORDER = text(SQLALCHEMY_ORDER)
SESSION_EFFECT = text(SQLALCHEMY_EFFECT)
SESSION_PROCESSED = text(INSERT_PROCESSED.format(":number"))
ASYNCPG_PROCESSED = INSERT_PROCESSED.format("$1")


class Job(ABC):
    """The job with one library. Each process of a turn gets a copy, so the constructor must not open anything.

    Attributes:
        roles: The services that run beside the producer.
        ready_query: A query that returns true once separate services are ready for the first order.
    """

    roles: ClassVar[tuple[str, ...]] = (WORKER,)
    ready_query: ClassVar[str] = "SELECT true"

    def __init__(self, servers: Servers) -> None:
        self.servers = servers

    @abstractmethod
    def producer(self) -> AbstractAsyncContextManager[PlaceOrder]:
        """Create the library's tables, and yield the function that places an order."""

    async def serve(self, role: str, stop: anyio.Event) -> None:
        """Run a service until `stop` is set. A synchronous library overrides `main` instead."""
        raise NotImplementedError

    def main(self, role: str) -> None:
        """Run a service as this process's only work, until SIGTERM."""

        async def serve_until_signal() -> None:
            stop = anyio.Event()
            asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
            gc.freeze()  # as `reliamq run` does
            await self.serve(role, stop)

        asyncio.run(serve_until_signal())

    @asynccontextmanager
    async def in_this_process(self, roles: Iterable[str]) -> AsyncIterator[None]:
        """Run these services during the block, which is inside `producer`."""
        stop = anyio.Event()
        async with anyio.create_task_group() as tasks:
            for role in roles:
                tasks.start_soon(self.serve, role, stop)
            yield
            stop.set()


class PeerJob(Job):
    """The job with another library on a broker.

    Args:
        servers: Where the turn runs.
        concurrency: The number of handlers that run at once.
        prefetch: The number of messages to read ahead. By default, this never limits the worker.
        recovery_seconds: Replaces the timeouts after which a killed process's messages are delivered again.
    """

    def __init__(
        self,
        servers: Servers,
        *,
        concurrency: int = CONCURRENCY,
        prefetch: int = MAX_PENDING,
        recovery_seconds: int | None = None,
    ) -> None:
        super().__init__(servers)
        self.concurrency = concurrency
        self.prefetch = prefetch
        self.recovery_seconds = recovery_seconds


@contextmanager
def in_threads(place: Callable[[Order], None]) -> Iterator[PlaceOrder]:
    """Give each caller of a blocking function a thread."""
    with ThreadPoolExecutor(CALLERS) as threads:
        yield partial(asyncio.get_running_loop().run_in_executor, threads, place)


def create_pool(database: str, size: int) -> asyncpg.Pool:
    """Return a pool that, like reliamq's, spends no round trip on resetting a released connection."""

    async def skip_reset(connection: asyncpg.Connection) -> None:
        pass

    return asyncpg.create_pool(database, min_size=0, max_size=size, reset=skip_reset)


@asynccontextmanager
async def open_engine(database: str, driver: str, size: int) -> AsyncIterator[AsyncEngine]:
    """Yield an engine that keeps all its connections, reuses the most recent one, and does not ping it."""
    url = make_url(database).set(drivername=f"postgresql+{driver}")
    engine = create_async_engine(url, pool_size=size, max_overflow=0, pool_use_lifo=True)
    try:
        yield engine
    finally:
        await engine.dispose()


async def apply_once_with_asyncpg(pool: asyncpg.Pool, order: Order) -> None:
    """Insert the effect of an order, unless the order has been processed before."""
    async with pool.acquire() as connection, connection.transaction():
        if await connection.fetchval(ASYNCPG_PROCESSED, order.number):
            await connection.execute(ASYNCPG_EFFECT, *row_of(order))


async def apply_once_with_session(engine: AsyncEngine, order: Order) -> None:
    """Insert the effect of an order, unless the order has been processed before."""
    async with AsyncSession(engine) as session:
        if await session.scalar(SESSION_PROCESSED, {"number": order.number}):
            await session.execute(SESSION_EFFECT, parameters_of(order))
        await session.commit()
