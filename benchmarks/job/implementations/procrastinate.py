"""procrastinate on psycopg, the driver that it uses. The effect goes through asyncpg, which is cheaper."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from procrastinate import App, PsycopgConnector
from psycopg_pool import AsyncConnectionPool

from benchmarks.job.implementations.shared import apply_once, create_pool, in_background
from benchmarks.job.workload import CALLERS, CONCURRENCY, PSYCOPG_ORDER, PlaceOrder, Servers, row_of
from benchmarks.orders import Order


@asynccontextmanager
async def run(servers: Servers) -> AsyncIterator[PlaceOrder]:
    app = App(connector=PsycopgConnector(conninfo=servers.database, min_size=4, max_size=CONCURRENCY))

    @app.task(name="apply")
    async def apply(**fields: Any) -> None:
        await apply_once(workers, Order(**fields))

    async def place(order: Order) -> None:
        async with callers.connection() as connection:
            await connection.execute(PSYCOPG_ORDER, row_of(order))
            await apply.configure(connection=connection).defer_async(**order.model_dump())

    async with (
        app.open_async(),
        AsyncConnectionPool(servers.database, min_size=CALLERS, open=False) as callers,
        create_pool(servers.database, CONCURRENCY) as workers,
    ):
        await app.schema_manager.apply_schema_async()
        async with in_background(app.run_worker_async(concurrency=CONCURRENCY, install_signal_handlers=False)):
            yield place
