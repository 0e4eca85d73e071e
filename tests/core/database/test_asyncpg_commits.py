"""With asyncpg, a commit needs no statement before it, and an aborted transaction still never counts as committed."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from typing import Any

import asyncpg
import pytest
from sqlalchemy import event, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession

from reliamq import Reliamq, idempotency
from reliamq.database import open_engine
from reliamq.idempotency import TransactionGuard
from reliamq.settings import Settings
from reliamq.spi import TransactionRequired
from tests.core.idempotency.conftest import new_id

pytestmark = pytest.mark.anyio
Work = Callable[[AsyncSession], Awaitable[None]]
Transact = Callable[[Work], Awaitable[object]]


@pytest.fixture
def url(postgresql_url: str) -> str:
    return postgresql_url.replace("postgresql:", "postgresql+asyncpg:")


@pytest.fixture
async def engine(url: str) -> AsyncIterator[AsyncEngine]:
    async with open_engine(url) as engine:
        await idempotency.create_tables_async(engine)
        async with engine.begin() as connection:
            await connection.execute(text("CREATE TABLE work (number int)"))
        yield engine


@pytest.fixture(params=["handler", "app.transaction"])
async def transact(request: pytest.FixtureRequest, engine: AsyncEngine, url: str) -> AsyncIterator[Transact]:
    """Runs a function in a transaction, on a connection that has committed one row before."""
    async with Reliamq(Settings(broker="memory://", database=url)) as app:

        async def run(work: Work) -> None:
            if request.param == "handler":
                assert await TransactionGuard(engine).apply(new_id(), work)
                return
            async with app.transaction() as session:
                await work(session)

        await run(write)
        yield run


async def write(session: AsyncSession) -> None:
    await session.execute(text("INSERT INTO work VALUES (1)"))


async def rows(engine: AsyncEngine) -> int:
    async with engine.connect() as connection:
        return int(await connection.scalar(text("SELECT count(*) FROM work")))


async def driver_of(session: AsyncSession) -> Any:
    return (await (await session.connection()).get_raw_connection()).driver_connection


async def test_no_statement_precedes_the_commit(transact: Transact, engine: AsyncEngine) -> None:
    statements: list[str] = []

    async def work(session: AsyncSession) -> None:
        await write(session)
        connection = (await session.connection()).sync_connection
        event.listen(connection, "before_cursor_execute", lambda *arguments: statements.append(arguments[2]))

    await transact(work)

    assert statements == []
    assert await rows(engine) == 2


@pytest.mark.parametrize("through", ["session", "driver"])
async def test_a_caught_error_fails_the_transaction(transact: Transact, engine: AsyncEngine, through: str) -> None:
    commits: list[object] = []

    async def work(session: AsyncSession) -> None:
        event.listen(session.sync_session, "after_commit", commits.append)
        await write(session)
        with suppress(DBAPIError, asyncpg.DivisionByZeroError):
            if through == "session":
                await session.execute(text("SELECT 1 / 0"))
            else:
                await (await driver_of(session)).fetchval("SELECT 1 / 0")

    with pytest.raises(TransactionRequired if through == "driver" else (TransactionRequired, DBAPIError)):
        await transact(work)
    await transact(write)

    assert commits == []
    assert await rows(engine) == 2


async def test_an_error_in_a_savepoint_does_not_fail_the_transaction(transact: Transact, engine: AsyncEngine) -> None:
    async def work(session: AsyncSession) -> None:
        await write(session)
        with suppress(DBAPIError):
            async with session.begin_nested():
                await session.execute(text("SELECT 1 / 0"))

    await transact(work)

    assert await rows(engine) == 2


async def test_a_handler_that_rolls_back_on_the_driver_connection_fails(engine: AsyncEngine) -> None:
    async def work(session: AsyncSession) -> None:
        await write(session)
        await (await driver_of(session)).execute("ROLLBACK")

    with pytest.raises(TransactionRequired, match="the transaction is gone"):
        await TransactionGuard(engine).apply(new_id(), work)
