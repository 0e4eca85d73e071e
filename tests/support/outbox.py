"""Databases with outbox tables, a recording publisher, and helpers that run relays."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import asynccontextmanager
from datetime import timedelta
from pathlib import Path

import anyio
import pytest
from pydantic import BaseModel
from sqlalchemy import Engine, text
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from reliamq import outbox
from reliamq.database import open_engine, open_sync_engine
from reliamq.outbox import Relay, SqlOutboxStore
from reliamq.parts.chains import Chains, Place, fail, held_back, is_behind
from reliamq.spi import Confirmation, Message, Outcome, Publisher
from reliamq.topics import Topic
from tests.support.databases import DRIVERS, KINDS, database_url
from tests.support.waiting import eventually


class Order(BaseModel):
    account: str
    number: int


orders = Topic("orders", Order, key=lambda order: order.account)
unordered = Topic("unordered", Order)


class Base(DeclarativeBase):
    pass


class Booking(Base):
    """The business change that a message belongs to."""

    __tablename__ = "booking"
    number: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)


every_driver = pytest.mark.parametrize("database", DRIVERS, indirect=True)


@pytest.fixture(params=KINDS)
def database(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    """The URL of an empty database, once for each kind; with ``every_driver`` once for each driver."""
    return database_url(request, request.param, tmp_path)


@pytest.fixture
async def engine(database: str) -> AsyncIterator[AsyncEngine]:
    """An async engine on a database with the outbox's tables and the business table."""
    async with open_engine(database) as engine:
        await outbox.create_tables_async(engine)
        async with engine.begin() as connection:
            await connection.run_sync(Base.metadata.create_all)
        yield engine


@pytest.fixture
def sync_engine(database: str) -> Iterator[Engine]:
    """A synchronous engine on a database with the same tables."""
    with open_sync_engine(database) as engine:
        outbox.create_tables(engine)
        Base.metadata.create_all(engine)
        yield engine


@pytest.fixture
def store(engine: AsyncEngine) -> SqlOutboxStore:
    return SqlOutboxStore(engine, max_attempts=2)


@pytest.fixture
async def retaining_store(engine: AsyncEngine) -> SqlOutboxStore:
    """A store on the same outbox that retains sent rows for a day."""
    await outbox.create_tables_async(engine, keep=True)
    return SqlOutboxStore(engine, max_attempts=2, keep=timedelta(days=1))


async def add(engine: AsyncEngine, *entries: tuple[str, int]) -> list[str]:
    """Add messages, each (account, number), in one transaction."""
    async with AsyncSession(engine) as session, session.begin():
        return [outbox.add(session, orders, Order(account=account, number=number)) for account, number in entries]


def insert_now(session: Session) -> None:
    """Insert the keyed messages of an open transaction, which a flush alone leaves to the commit."""
    session.flush()
    session.execute(text("SELECT 'reliamq_outbox'"))


async def analyze(engine: AsyncEngine, table: str) -> None:
    """Update the planner's statistics for a table."""
    async with engine.connect() as connection:
        await connection.execute(text(f"ANALYZE TABLE {table}" if engine.dialect.name == "mysql" else "ANALYZE"))
        await connection.commit()


class Recorder:
    """A publisher that records confirmed messages in order.

    `decide` may return a message's outcome. If it returns None, the message is confirmed.
    """

    def __init__(self, decide: Callable[[Message], Outcome | None] = lambda _: None) -> None:
        self.decide = decide
        self.stored: list[Message] = []
        self.calls = 0

    async def send(self, batch: Sequence[Message], *, deadline: float, chained: bool = False) -> Sequence[Outcome]:
        self.calls += 1
        await anyio.lowlevel.checkpoint()
        chains = Chains()
        return [self._outcome(message, chains.join(message) if chained else None) for message in batch]

    def _outcome(self, message: Message, place: Place | None) -> Outcome:
        if is_behind(place):
            return held_back(message.id)
        outcome = self.decide(message) or Confirmation(message.id)
        if isinstance(outcome, Confirmation):
            self.stored.append(message)
        else:
            fail(place)
        return outcome

    def numbers(self, account: str) -> list[int]:
        """Return the numbers of an account's stored messages, in order and including duplicates."""
        found = [Order.model_validate_json(message.body) for message in self.stored]
        return [order.number for order in found if order.account == account]


def first_occurrences(numbers: Sequence[int]) -> list[int]:
    """Remove duplicates, and keep the order."""
    return list(dict.fromkeys(numbers))


@asynccontextmanager
async def relaying(
    store: SqlOutboxStore, *publishers: Publisher, lease: float = 60.0, batch: int = 50
) -> AsyncIterator[None]:
    """Run one relay per publisher. When the block ends, they finish their batches."""
    stop = anyio.Event()
    async with anyio.create_task_group() as tasks:
        for publisher in publishers:
            relay = Relay(
                store, publisher, batch=batch, poll=timedelta(milliseconds=10), lease=timedelta(seconds=lease)
            )
            tasks.start_soon(relay.run, stop)
        try:
            yield
        finally:
            stop.set()


async def drain(store: SqlOutboxStore, *publishers: Publisher, lease: float = 60.0, batch: int = 50) -> None:
    """Run relays until no row is pending."""
    async with relaying(store, *publishers, lease=lease, batch=batch):
        await wait_for_backlog(store, 0)


async def wait_for_backlog(store: SqlOutboxStore, rows: int) -> None:
    """Wait until exactly this many rows are pending."""

    async def is_reached() -> bool:
        return (await store.status()).waiting == rows

    await eventually(is_reached)


@asynccontextmanager
async def running(*parts: Callable[[anyio.Event], Awaitable[None]]) -> AsyncIterator[None]:
    """Run relays and workers inside the block, and let them finish at its end."""
    stop = anyio.Event()
    async with anyio.create_task_group() as tasks:
        for part in parts:
            tasks.start_soon(part, stop)
        try:
            yield
        finally:
            stop.set()
