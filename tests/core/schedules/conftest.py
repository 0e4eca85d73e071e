"""A database clock that tests can set, and helpers that add, cancel and relay messages."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from sqlalchemy import event, text
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession

from reliamq import outbox
from reliamq.database import open_engine
from reliamq.outbox import SqlOutboxStore, delayed
from reliamq.topics import Topic
from tests.support.databases import MYSQL
from tests.support.outbox import Order, database as database, engine as engine, orders
from tests.support.tiers import full, soak

HOUR = timedelta(hours=1)
DAY = timedelta(days=1)
PAST = datetime(2020, 1, 1, tzinfo=UTC)
CREATE_FAKE_CLOCK = (
    "CREATE SCHEMA clock",
    "CREATE TABLE clock.now AS SELECT now() AS moment",
    "CREATE FUNCTION clock.statement_timestamp() RETURNS timestamptz STABLE RETURN (SELECT moment FROM clock.now)",
)
sqlite_by_default = pytest.mark.parametrize(
    "database", ["sqlite", *full("psycopg"), MYSQL, *soak("psycopg-15")], indirect=True
)
only_sqlite = pytest.mark.parametrize("database", ["sqlite"], indirect=True)
only_postgresql = pytest.mark.parametrize("database", ["psycopg"], indirect=True)


@pytest.fixture(autouse=True)
def _poll_delayed_messages_continuously(monkeypatch: pytest.MonkeyPatch) -> None:
    """Relays sleep on the system clock, which does not jump when a test sets the database's."""
    monkeypatch.setattr(delayed, "POLL_SECONDS", 0.0)


class DatabaseClock:
    """The database time for engines from `open`. It changes only when it is set."""

    def __init__(self, url: str, engine: AsyncEngine) -> None:
        self._url = url
        self._engine = engine
        self.now = 0.0

    async def set(self, moment: datetime) -> None:
        self.now = moment.timestamp()
        if self._engine.dialect.name == "postgresql":
            async with self._engine.begin() as connection:
                await connection.execute(text("UPDATE clock.now SET moment = :moment"), {"moment": moment})

    @asynccontextmanager
    async def open(self) -> AsyncIterator[AsyncEngine]:
        async with open_engine(self._url) as engine:
            event.listen(engine.sync_engine, "checkout", self._install)
            yield engine

    def _install(self, connection: Any, *_: object) -> None:
        if self._engine.dialect.name == "sqlite":
            connection.create_function("julianday", 1, lambda _: self.now / 86400 + 2440587.5)
            return
        on_postgresql = self._engine.dialect.name == "postgresql"
        cursor = connection.cursor()
        cursor.execute(
            "SET search_path = public, clock, pg_catalog" if on_postgresql else f"SET timestamp = {self.now}"
        )
        cursor.close()
        connection.commit()


@pytest.fixture
async def clock(database: str, engine: AsyncEngine) -> DatabaseClock:
    if engine.dialect.name == "postgresql":
        await execute(engine, *CREATE_FAKE_CLOCK)
    return DatabaseClock(database, engine)


async def execute(engine: AsyncEngine, *statements: str) -> None:
    async with engine.begin() as connection:
        for statement in statements:
            await connection.execute(text(statement))


def order(number: int, account: str = "a") -> Order:
    return Order(account=account, number=number)


async def add(engine: AsyncEngine, id: str, account: str = "a", topic: Topic[Order] = orders, **when: Any) -> None:
    async with AsyncSession(engine) as session, session.begin():
        outbox.add(session, topic, order(1, account), id=id, **when)


async def cancel(engine: AsyncEngine, id: str) -> bool:
    async with AsyncSession(engine) as session, session.begin():
        return await outbox.cancel(session, orders, id)


async def sent(engine: AsyncEngine, **options: Any) -> list[str]:
    """Drain the outbox as a relay does, and return the message ids in order."""
    store = SqlOutboxStore(engine, **options)
    ids = list[str]()
    while rows := await store.claim("relay", limit=1000, lease=DAY):
        await store.settle("relay", confirmed=rows, rejected=())
        ids += [row.message.id for row in rows]
    return ids
