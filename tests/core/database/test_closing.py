"""An engine closes every connection that it has opened, wherever its users are cancelled."""

from __future__ import annotations

import asyncio
import gc
import sqlite3
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import anyio
import pytest
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession

from reliamq.database import open_engine, open_sync_engine
from tests.support.databases import DRIVERS, database_url, servers_in_full
from tests.support.tiers import full

pytestmark = pytest.mark.anyio


@pytest.fixture(params=DRIVERS)
def database(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    return database_url(request, request.param, tmp_path)


@pytest.fixture(autouse=True)
def collect_garbage() -> Iterator[None]:
    """Make the warning about an unclosed connection fail the test that leaked it."""
    yield
    gc.collect()


def is_closed(driver: Any) -> bool:
    if isinstance(driver, sqlite3.Connection):
        try:
            driver.cursor()
        except sqlite3.ProgrammingError:
            return True
        return False
    if hasattr(driver, "is_stopped"):  # aiosqlite
        return bool(driver.is_stopped)
    if hasattr(driver, "is_closed"):  # asyncpg
        return bool(driver.is_closed())
    return bool(driver.closed) if hasattr(driver, "closed") else not driver.open


async def test_a_connection_that_is_returned_after_its_engine_was_closed_is_closed(database: str) -> None:
    async with open_engine(database) as engine:
        connection = await engine.connect()
        driver = (await connection.get_raw_connection()).driver_connection

    await connection.close()

    assert is_closed(driver)


def test_the_connection_of_a_thread_that_outlives_its_engine_is_closed(database: str) -> None:
    with open_sync_engine(database) as engine:
        connection = engine.connect()
        driver = connection.connection.driver_connection

    connection.close()

    assert is_closed(driver)


async def query_twice(engine: AsyncEngine) -> None:
    async with AsyncSession(engine) as session:
        await session.execute(text("SELECT 1"))
        await anyio.lowlevel.checkpoint()
    async with engine.begin() as connection:
        await connection.execute(text("SELECT 1"))
        await anyio.lowlevel.checkpoint()


@pytest.mark.parametrize("by", ["scope", *full("task")])
@servers_in_full
async def test_cancellation_at_any_step_leaves_no_connection_and_no_task(database: str, by: str) -> None:
    for steps in range(1, 1000):
        before = asyncio.all_tasks()
        async with open_engine(database) as engine:
            is_finished = await run_until_step(engine, steps, by)

        assert asyncio.all_tasks() <= before, steps
        del engine
        gc.collect()
        if is_finished:
            break


async def run_until_step(engine: AsyncEngine, steps: int, by: str) -> bool:
    """Cancel the queries when they have suspended so many times, and return whether they finished before that."""
    scope = anyio.CancelScope()

    class Stepping:
        def __await__(self) -> Any:
            inner = query_twice(engine).__await__()
            error: BaseException | None = None
            for step in range(1, 1_000_000):
                try:
                    awaited = inner.send(None) if error is None else inner.throw(error)
                except StopIteration:
                    return
                if step == steps:
                    asyncio.get_running_loop().call_soon(scope.cancel if by == "scope" else task.cancel)
                try:
                    error = None
                    yield awaited
                except asyncio.CancelledError as cancelled:
                    error = cancelled

    async def work() -> None:
        with scope:
            await Stepping()

    task = asyncio.create_task(work())
    await asyncio.wait([task])
    if task.cancelled():
        return False
    task.result()
    return not scope.cancelled_caught
