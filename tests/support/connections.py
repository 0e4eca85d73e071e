"""One interface for transactions on every kind of connection that the outbox accepts."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

import anyio.to_thread
import asyncpg
import psycopg
import pytest
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession
from sqlalchemy.orm import Session

from reliamq import outbox
from reliamq.database import open_sync_engine
from tests.support.outbox import insert_now
from tests.support.waiting import eventually

ON_POSTGRESQL = [
    *(("psycopg", kind) for kind in ("AsyncSession", "Session", "dbapi", "async psycopg", "asyncpg")),
    ("asyncpg", "AsyncSession"),
]
ON_MYSQL = [
    pytest.param("aiomysql", kind, marks=pytest.mark.xdist_group("mysql")) for kind in ("AsyncSession", "dbapi")
]
ON_SQLITE = [("sqlite", kind) for kind in ("AsyncSession", "dbapi")]

server_connections = pytest.mark.parametrize(("database", "kind"), ON_POSTGRESQL + ON_MYSQL, indirect=["database"])
all_connections = pytest.mark.parametrize(
    ("database", "kind"), [*ON_POSTGRESQL, *ON_MYSQL, *ON_SQLITE], indirect=["database"]
)


@dataclass(frozen=True)
class Transaction:
    """``add`` and ``cancel`` of the outbox, bound to an open transaction.  Both execute their statements at once."""

    add: Callable[..., Awaitable[str]]
    cancel: Callable[..., Awaitable[bool]]


def _in_thread(function: Callable[..., Any], connection: Any) -> Callable[..., Awaitable[Any]]:
    return lambda *arguments, **options: anyio.to_thread.run_sync(partial(function, connection, *arguments, **options))


def _add_and_insert(session: Session, *arguments: Any, **options: Any) -> str:
    message_id = outbox.add(session, *arguments, **options)
    insert_now(session)
    return message_id


@asynccontextmanager
async def transaction(kind: str, engine: AsyncEngine, url: str) -> AsyncIterator[Transaction]:
    """Open a transaction on a connection of this kind, and commit it when the block ends."""
    if kind == "AsyncSession":
        async with AsyncSession(engine) as session, session.begin():
            yield Transaction(partial(session.run_sync, _add_and_insert), partial(outbox.cancel, session))
    elif kind == "Session":
        with open_sync_engine(url) as sync_engine, Session(sync_engine) as sync_session, sync_session.begin():
            yield Transaction(_in_thread(_add_and_insert, sync_session), _in_thread(outbox.cancel, sync_session))
    elif kind == "dbapi":
        with open_sync_engine(url) as sync_engine, sync_engine.begin() as connection:
            raw = connection.connection.driver_connection
            yield Transaction(_in_thread(outbox.insert, raw), _in_thread(outbox.cancel_inserted, raw))
    else:
        connect: Any = asyncpg.connect if kind == "asyncpg" else psycopg.AsyncConnection.connect
        driver = await connect(url.replace("+psycopg", ""))
        try:
            async with driver.transaction():
                yield Transaction(partial(outbox.insert_async, driver), partial(outbox.cancel_inserted_async, driver))
        finally:
            await driver.close()


async def wait_for_blocked(engine: AsyncEngine, count: int = 1) -> None:
    """Wait until this many transactions are waiting for a lock."""
    query = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"
    if engine.dialect.name != "postgresql":
        query = "SHOW GLOBAL STATUS LIKE 'Innodb_row_lock_current_waits'"

    async def are_blocked() -> bool:
        async with engine.connect() as connection:
            return int((await connection.execute(text(query))).one()[-1]) >= count

    await eventually(are_blocked)
