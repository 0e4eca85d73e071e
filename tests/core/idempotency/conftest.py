"""Databases with the inbox and lease tables, and a table that records the effects of handlers."""

from __future__ import annotations

import itertools
import threading
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any

import anyio
import anyio.from_thread
import pytest
from sqlalchemy import Engine, Integer, String, func, select
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from reliamq import idempotency, outbox
from reliamq.database import open_engine, open_sync_engine
from reliamq.idempotency.tables import processed
from reliamq.spi import EffectBusy, EffectGuard, ProcessedId
from tests.support.databases import DRIVERS, KINDS, database_url
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually

_numbers = itertools.count(1)
_run = uuid.uuid4().hex  # some stores outlive a run
every_driver = pytest.mark.parametrize("database", DRIVERS, indirect=True)


class Base(DeclarativeBase):
    pass


class Effect(Base):
    """One row for each time that a handler's effect was applied."""

    __tablename__ = "effect"
    id: Mapped[int] = mapped_column(primary_key=True)
    message_id: Mapped[str] = mapped_column(String(200))
    pid: Mapped[int] = mapped_column(default=0)


class Account(Base):
    """A row with an optimistic lock, and a name that is unique."""

    __tablename__ = "account"
    name: Mapped[str] = mapped_column(String(200), primary_key=True)
    balance: Mapped[int] = mapped_column(default=0)
    version = mapped_column(Integer, nullable=False)
    __mapper_args__ = {"version_id_col": version}  # noqa: RUF012


@pytest.fixture(params=KINDS)
def database(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    """The URL of an empty database, once for each kind; with ``every_driver`` once for each driver."""
    return database_url(request, request.param, tmp_path)


@pytest.fixture
async def engine(database: str) -> AsyncIterator[AsyncEngine]:
    """An async engine on a database with all tables."""
    async with open_engine(database) as engine:
        await idempotency.create_tables_async(engine)
        await outbox.create_tables_async(engine)
        async with engine.begin() as connection:
            await connection.run_sync(Base.metadata.create_all)
        yield engine


@pytest.fixture
def sync_engine(engine: AsyncEngine, database: str) -> Iterator[Engine]:
    """A synchronous engine on the same database."""
    del engine  # it creates the tables
    with open_sync_engine(database) as sync_engine:
        yield sync_engine


def new_id(message_id: str | None = None, *, kind: str = "Order", group: str = "g") -> ProcessedId:
    return ProcessedId("topic", group, kind, message_id or f"message-{_run}-{next(_numbers)}")


def record(identity: ProcessedId) -> Callable[[AsyncSession], Awaitable[None]]:
    """Return a handler that inserts an `Effect`."""

    async def effect(session: AsyncSession) -> None:
        session.add(Effect(message_id=identity.message_id))

    return effect


def record_sync(identity: ProcessedId) -> Callable[[Session], None]:
    def effect(session: Session) -> None:
        session.add(Effect(message_id=identity.message_id))

    return effect


async def effects(engine: AsyncEngine) -> int:
    async with AsyncSession(engine) as session:
        return await session.scalar(select(func.count()).select_from(Effect)) or 0


async def inbox_size(engine: AsyncEngine) -> int:
    async with engine.connect() as connection:
        return await connection.scalar(select(func.count()).select_from(processed)) or 0


class LateThread:
    """A synchronous handler that cancels its own attempt, and keeps running until it is released."""

    def __init__(self, *, fails: bool = False) -> None:
        self.release = threading.Event()
        self.fails = fails
        self.starts = 0

    def work(self, _: Any) -> None:
        self.starts += 1
        anyio.from_thread.run_sync(self.scope.cancel)
        self.release.wait(TIMEOUT_SECONDS)
        if self.fails:
            raise ValueError("late")

    async def begin(self, guard: EffectGuard, identity: ProcessedId) -> None:
        with anyio.CancelScope() as self.scope:
            await guard.apply_in_thread(identity, self.work)
        assert self.scope.cancelled_caught

    async def finish(self, guard: EffectGuard, identity: ProcessedId) -> None:
        """Release the thread, and check that the first attempt after its end is a duplicate."""

        async def has_ended() -> bool:
            try:
                assert await guard.apply_in_thread(identity, self.work) is False
            except TimeoutError, EffectBusy:
                return False
            return True

        self.release.set()
        await eventually(has_ended)
