"""Databases whose clocks the tests set, and short words."""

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
from tests.support.outbox import Order, database as database, engine as engine, orders

HOUR, DAY = timedelta(hours=1), timedelta(days=1)
PAST = datetime(2020, 1, 1, tzinfo=UTC)
SHADOW = (
    "CREATE SCHEMA clock",
    "CREATE TABLE clock.now AS SELECT now() AS moment",
    "CREATE FUNCTION clock.statement_timestamp() RETURNS timestamptz STABLE RETURN (SELECT moment FROM clock.now)",
)
only_sqlite = pytest.mark.parametrize("database", ["sqlite"], indirect=True)
only_postgresql = pytest.mark.parametrize("database", ["psycopg"], indirect=True)


@pytest.fixture(autouse=True)
def _relays_look_often(monkeypatch: pytest.MonkeyPatch) -> None:
    """Relays pause by the machine's clock, which does not jump when a test sets the database's."""
    monkeypatch.setattr(delayed, "POLL_SECONDS", 0.0)


class DatabaseClock:
    """The clock that a database shows to the engines that are opened here.  It stands still until it is set."""

    def __init__(self, url: str, engine: AsyncEngine) -> None:
        self._url, self._engine, self.now = url, engine, 0.0

    async def set(self, moment: datetime) -> None:
        self.now = moment.timestamp()
        if self._engine.dialect.name == "postgresql":
            async with self._engine.begin() as connection:
                await connection.execute(text("UPDATE clock.now SET moment = :moment"), {"moment": moment})

    @asynccontextmanager
    async def open(self) -> AsyncIterator[AsyncEngine]:
        async with open_engine(self._url) as engine:
            event.listen(engine.sync_engine, "checkout", self._show)
            yield engine

    def _show(self, connection: Any, *_: object) -> None:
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
        await execute(engine, *SHADOW)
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
    """Do what a relay does until it finds nothing, and return the ids of the messages in their order."""
    store, ids = SqlOutboxStore(engine, **options), list[str]()
    while rows := await store.claim("relay", limit=1000, lease=DAY):
        await store.settle("relay", confirmed=rows, rejected=())
        ids += [one.message.id for one in rows]
    return ids
