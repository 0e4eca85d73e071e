"""A transaction that the database has rolled back is never reported as committed, even if the error is caught."""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext
from pathlib import Path

import pytest
from sqlalchemy import text
from sqlalchemy.exc import IntegrityError, OperationalError

from reliamq import Reliamq, sync
from reliamq.settings import Settings
from reliamq.spi import TransactionRequired
from tests.support.databases import database_url

pytestmark = pytest.mark.anyio
ADD_ONE = text("UPDATE accounts SET cents = cents + 1 WHERE id = :id")


@asynccontextmanager
async def bank(database: str) -> AsyncIterator[Reliamq]:
    async with Reliamq(Settings(broker=f"memory://{uuid.uuid4()}", database=database)) as app:
        async with app.transaction() as session:
            await session.execute(text("CREATE TABLE accounts (id INTEGER PRIMARY KEY, cents INTEGER)"))
            await session.execute(text("INSERT INTO accounts VALUES (1, 0), (2, 0)"))
        yield app


async def balances(app: Reliamq) -> list[int]:
    async with app.transaction() as session:
        return list(await session.scalars(text("SELECT cents FROM accounts ORDER BY id")))


@pytest.mark.parametrize("starts_over", [False, True])
async def test_a_caught_deadlock_commits_all_statements_or_none(mysql_url: str, starts_over: bool) -> None:
    both_locked = asyncio.Barrier(2)

    async def add_to_both(first: int, second: int) -> None:
        async with app.transaction() as session:
            await session.execute(ADD_ONE, {"id": first})
            await both_locked.wait()
            try:
                await session.execute(ADD_ONE, {"id": second})
            except OperationalError:
                if starts_over:
                    await session.rollback()
                    await session.execute(ADD_ONE, {"id": first})
                await session.execute(ADD_ONE, {"id": second})

    async with bank(mysql_url) as app:
        errors = await asyncio.gather(add_to_both(1, 2), add_to_both(2, 1), return_exceptions=True)

        assert await balances(app) == ([2, 2] if starts_over else [1, 1])
        assert [type(error) for error in errors if error] == ([] if starts_over else [TransactionRequired])


async def test_a_caught_lock_timeout_keeps_the_earlier_statements(mysql_url: str) -> None:
    async with bank(mysql_url) as app:
        async with app.transaction() as holder, app.transaction() as session:
            await holder.execute(ADD_ONE, {"id": 1})
            await session.execute(ADD_ONE, {"id": 2})
            await session.execute(text("SET innodb_lock_wait_timeout = 1"))
            with pytest.raises(OperationalError, match="Lock wait timeout"):
                await session.execute(ADD_ONE, {"id": 1})

        assert await balances(app) == [1, 1]


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("resolution", ["ABORT", "ROLLBACK"])
async def test_a_caught_sqlite_error_fails_the_block_only_after_a_rollback(
    tmp_path: Path, resolution: str, is_async: bool
) -> None:
    def write(session) -> None:
        session.execute(ADD_ONE, {"id": 1})
        with pytest.raises(IntegrityError):
            session.execute(text(f"INSERT OR {resolution} INTO accounts VALUES (2, 0)"))

    def write_in_thread() -> None:
        with sync.transaction(app) as session:
            write(session)

    async with bank(f"sqlite:///{tmp_path}/bank.db") as app:
        with pytest.raises(TransactionRequired, match="rolled back") if resolution == "ROLLBACK" else nullcontext():
            if is_async:
                async with app.transaction() as session:
                    await session.run_sync(write)
            else:
                await asyncio.to_thread(write_in_thread)

        assert await balances(app) == ([0, 0] if resolution == "ROLLBACK" else [1, 0])


@pytest.mark.parametrize("driver", ["sqlite", pytest.param("psycopg", marks=pytest.mark.server)])
async def test_an_explicit_commit_does_not_hide_the_rollback(request, tmp_path: Path, driver: str) -> None:
    verb = "INSERT OR ROLLBACK" if driver == "sqlite" else "INSERT"
    async with bank(database_url(request, driver, tmp_path)) as app, app.transaction() as session:
        await session.execute(ADD_ONE, {"id": 1})
        with pytest.raises(IntegrityError):
            await session.execute(text(f"{verb} INTO accounts VALUES (2, 0)"))

        with pytest.raises(TransactionRequired):
            await session.commit()
        await session.rollback()
