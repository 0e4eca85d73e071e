"""reliamq, by default with default settings. The last release also imports this module, and runs `with_sessions`."""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

import anyio
import asyncpg
import psycopg
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession

from benchmarks.job.workload import (
    ASYNCPG_EFFECT,
    ASYNCPG_ORDER,
    PSYCOPG_EFFECT,
    PSYCOPG_ORDER,
    SQLALCHEMY_EFFECT,
    SQLALCHEMY_ORDER,
    PlaceOrder,
    Servers,
    parameters_of,
    row_of,
)
from benchmarks.orders import Order
from reliamq import Batch, Reliamq, Topic, outbox
from reliamq.settings import Settings

ORDER = text(SQLALCHEMY_ORDER)
EFFECT = text(SQLALCHEMY_EFFECT)


async def apply_with_session(order: Order, session: AsyncSession) -> None:
    await session.execute(EFFECT, parameters_of(order))


async def apply_with_asyncpg(order: Order, connection: asyncpg.Connection) -> None:
    await connection.execute(ASYNCPG_EFFECT, *row_of(order))


async def apply_with_psycopg(order: Order, connection: psycopg.AsyncConnection) -> None:
    await connection.execute(PSYCOPG_EFFECT, row_of(order))


async def place_with_session(app: Reliamq, orders: Topic[Order], order: Order) -> None:
    async with app.transaction() as session:
        await session.execute(ORDER, parameters_of(order))
        outbox.add(session, orders, order)


async def place_with_asyncpg(app: Reliamq, orders: Topic[Order], order: Order) -> None:
    async with app.transaction(asyncpg.Connection) as connection:
        await connection.execute(ASYNCPG_ORDER, *row_of(order))
        await outbox.insert_async(connection, orders, order)


async def place_with_psycopg(app: Reliamq, orders: Topic[Order], order: Order) -> None:
    async with app.transaction(psycopg.AsyncConnection) as connection:
        await connection.execute(PSYCOPG_ORDER, row_of(order))
        await outbox.insert_async(connection, orders, order)


def create_app(
    servers: Servers,
    handler: Callable[..., Awaitable[None]],
    *,
    driver: str = "",
    batch: Batch | None = None,
    **settings: Any,
) -> tuple[Reliamq, Topic[Order]]:
    database = servers.database.replace("://", f"+{driver}://") if driver else servers.database
    app = Reliamq(Settings(broker=servers.broker, database=database, uvloop=False, **settings))
    orders = app.topic(servers.topic, Order, key=lambda order: order.account)
    app.handler(orders, group="bench", effects="transaction", batch=batch)(handler)
    return app, orders


@asynccontextmanager
async def with_sessions(servers: Servers, *, driver: str = "", **settings: Any) -> AsyncIterator[PlaceOrder]:
    app, orders = create_app(servers, apply_with_session, driver=driver, **settings)
    async with app, _running(app.run_relay, app.run_worker):
        yield partial(place_with_session, app, orders)


@asynccontextmanager
async def with_asyncpg(servers: Servers, *, batches: bool = False, **settings: Any) -> AsyncIterator[PlaceOrder]:
    app, orders = create_app(servers, apply_with_asyncpg, batch=Batch() if batches else None, **settings)
    async with app, _running(app.run_relay, app.run_worker):
        yield partial(place_with_asyncpg, app, orders)


@asynccontextmanager
async def with_psycopg(servers: Servers) -> AsyncIterator[PlaceOrder]:
    app, orders = create_app(servers, apply_with_psycopg)
    async with app, _running(app.run_relay, app.run_worker):
        yield partial(place_with_psycopg, app, orders)


@asynccontextmanager
async def with_worker_processes(servers: Servers, *, workers: int) -> AsyncIterator[PlaceOrder]:
    """Run the callers and the relay in this process, and the handler under `reliamq run`. Both use sessions."""
    app, orders = create_app(servers, apply_with_session)
    async with app, _running(app.run_relay), _worker_processes(servers, workers) as supervisor:
        while not await _is_balanced(app, workers):
            if supervisor.returncode is not None:
                raise RuntimeError(f"reliamq run exited with code {supervisor.returncode}")
            await asyncio.sleep(0.2)
        yield partial(place_with_session, app, orders)


@asynccontextmanager
async def _running(*components: Callable[[anyio.Event], Coroutine[object, object, None]]) -> AsyncIterator[None]:
    stop = anyio.Event()
    async with anyio.create_task_group() as tasks:
        for component in components:
            tasks.start_soon(component, stop)
        yield
        stop.set()


@asynccontextmanager
async def _worker_processes(servers: Servers, workers: int) -> AsyncIterator[asyncio.subprocess.Process]:
    variables = {"BENCH_DATABASE": servers.database, "BENCH_BROKER": servers.broker, "BENCH_TOPIC": servers.topic}
    supervisor = await asyncio.create_subprocess_exec(
        *(Path(sys.executable).with_name("reliamq"), "run", "benchmarks.job.implementations.worker_app:app"),
        *("--workers", str(workers), "--log-level", "error"),
        stdin=asyncio.subprocess.DEVNULL,
        stdout=sys.stderr,
        env=os.environ | variables,
    )
    try:
        yield supervisor
    finally:
        if supervisor.returncode is None:
            supervisor.terminate()
        await supervisor.wait()


async def _is_balanced(app: Reliamq, workers: int) -> bool:
    """Return whether this many workers have joined, and have divided the partitions evenly."""
    status = await app.status()
    partitions = [len(member.shares) for group in status.groups or () for member in group.members]
    return len(partitions) == workers and min(partitions) >= max(1, max(partitions) - 1)
