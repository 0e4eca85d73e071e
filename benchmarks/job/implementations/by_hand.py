"""The job without a library: one table, one process, no retries and no ordering.

The transaction of an effect deletes the job's row, so it needs no table of processed ids.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import asyncpg

from benchmarks.job.implementations.shared import create_pool, in_background
from benchmarks.job.workload import ASYNCPG_EFFECT, ASYNCPG_ORDER, CALLERS, CONCURRENCY, PlaceOrder, Servers, row_of
from benchmarks.orders import Order

BATCH_SIZE = 100
FETCH = "SELECT id, body FROM jobs WHERE id <> ALL ($1) ORDER BY id"
TAKE_BATCH = f"""
    DELETE FROM jobs WHERE id = ANY (ARRAY(SELECT id FROM jobs ORDER BY id LIMIT {BATCH_SIZE} FOR UPDATE SKIP LOCKED))
    RETURNING body
"""


@asynccontextmanager
async def run(servers: Servers, *, batches: bool = False) -> AsyncIterator[PlaceOrder]:
    wakeup = asyncio.Event()

    async def place(order: Order) -> None:
        async with callers.acquire() as connection, connection.transaction():
            await connection.execute(ASYNCPG_ORDER, *row_of(order))
            await connection.execute("INSERT INTO jobs (body) VALUES ($1)", order.model_dump_json().encode())
        wakeup.set()

    work = _work_in_batches if batches else _work_singly
    async with (
        create_pool(servers.database, CALLERS) as callers,
        create_pool(servers.database, CONCURRENCY + 1) as workers,
    ):
        await callers.execute("CREATE TABLE jobs (id bigserial PRIMARY KEY, body bytea)")
        async with in_background(work(workers, wakeup)):
            yield place


async def _work_singly(pool: asyncpg.Pool, wakeup: asyncio.Event) -> None:
    jobs: asyncio.Queue[asyncpg.Record] = asyncio.Queue()
    fetched: set[int] = set()

    async def handle_jobs() -> None:
        while True:
            job = await jobs.get()
            async with pool.acquire() as connection, connection.transaction():
                if await connection.execute("DELETE FROM jobs WHERE id = $1", job["id"]) == "DELETE 1":
                    await _apply(connection, job["body"])
            fetched.discard(job["id"])

    async with in_background(*(handle_jobs() for _ in range(CONCURRENCY))):
        while await wakeup.wait():
            wakeup.clear()
            for job in await pool.fetch(FETCH, list(fetched)):
                fetched.add(job["id"])
                jobs.put_nowait(job)


async def _work_in_batches(pool: asyncpg.Pool, wakeup: asyncio.Event) -> None:
    while await wakeup.wait():
        wakeup.clear()
        async with pool.acquire() as connection, connection.transaction():
            jobs = await connection.fetch(TAKE_BATCH)
            for job in jobs:
                await _apply(connection, job["body"])

        if len(jobs) == BATCH_SIZE:
            wakeup.set()


async def _apply(connection: asyncpg.Connection, body: bytes) -> None:
    await connection.execute(ASYNCPG_EFFECT, *row_of(Order.model_validate_json(body)))
