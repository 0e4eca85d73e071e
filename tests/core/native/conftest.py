"""Lets a test write each handler once, as a coroutine, and run it with all three classes of connections."""

from __future__ import annotations

import inspect
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any

import asyncpg
import psycopg
import pytest
from pydantic import BaseModel
from sqlalchemy import Column, MetaData, Table, Text

from reliamq import idempotency, outbox
from reliamq.database import open_engine
from reliamq.database.native import NativePool, NativeSource, run_blocking
from reliamq.idempotency import TransactionGuard
from reliamq.idempotency.inbox import add_native_drivers
from reliamq.idempotency.native_guard import NativeGuard
from reliamq.spi import ProcessedId
from tests.support.tiers import full

CLASSES: dict[str, Any] = {
    "asyncpg.Connection": asyncpg.Connection,
    "psycopg.AsyncConnection": psycopg.AsyncConnection,
    "psycopg.Connection": psycopg.Connection,
}
other_classes_in_full = pytest.mark.parametrize(
    "kind", ["asyncpg.Connection", *full("psycopg.AsyncConnection", "psycopg.Connection")]
)
Body = Callable[[Any], Awaitable[object]]

metadata = MetaData()
Table("effect", metadata, Column("name", Text))


class Order(BaseModel):
    name: str


@pytest.fixture(params=list(CLASSES))
def kind(request: pytest.FixtureRequest) -> str:
    return str(request.param)


async def maybe_await(result: Any) -> Any:
    return await result if inspect.isawaitable(result) else result


@asynccontextmanager
async def entered(manager: Any) -> AsyncIterator[Any]:
    if hasattr(manager, "__aenter__"):
        async with manager as value:
            yield value
    else:
        with manager as value:
            yield value


async def write(connection: Any, name: str) -> None:
    if isinstance(connection, asyncpg.Connection):
        await connection.execute("INSERT INTO effect VALUES ($1)", name)
    else:
        await maybe_await(connection.execute("INSERT INTO effect VALUES (%s)", [name]))


async def value_of(connection: Any, query: str) -> Any:
    if isinstance(connection, asyncpg.Connection):
        return await connection.fetchval(query)
    cursor = await maybe_await(connection.execute(query))
    return (await maybe_await(cursor.fetchone()))[0]


async def add(connection: Any, topic: Any, order: Order) -> None:
    insert = outbox.insert if isinstance(connection, psycopg.Connection) else outbox.insert_async
    await maybe_await(insert(connection, topic, order))


def handler_for(kind: str, body: Callable[[Any, Any], Any], message: Any = Order) -> Any:
    """Return a handler that takes a connection of this kind, and runs `body(message, connection)`."""

    async def async_handler(order: Any, connection: Any) -> None:
        await body(order, connection)

    def sync_handler(order: Any, connection: Any) -> None:
        run_blocking(body(order, connection))

    handler = sync_handler if kind == "psycopg.Connection" else async_handler
    handler.__annotations__ = {"order": message, "connection": CLASSES[kind]}
    return handler


def column(url: Any, query: str) -> list[Any]:
    with psycopg.connect(str(url), autocommit=True) as connection:
        cursor = connection.execute(query)
        return [row[0] for row in cursor] if cursor.description else []


def effects(url: Any) -> list[str]:
    return sorted(column(url, "SELECT name FROM effect"))


def processed(url: Any) -> list[str]:
    return sorted(column(url, "SELECT message_id FROM reliamq_processed"))


@dataclass
class Inbox:
    """A guard with one connection, so that each transaction inherits whatever the previous one has left behind."""

    kind: str
    guard: NativeGuard

    async def apply(self, message_id: str, body: Body | None = None) -> bool:
        """Run `body` as the handler of a message. By default, it writes the message id as its effect."""
        effect: Any = body or (lambda connection: write(connection, message_id))
        identity = ProcessedId("topic", "group", "Order", message_id)
        if self.kind == "psycopg.Connection":
            return await self.guard.apply_in_thread(identity, lambda connection: run_blocking(effect(connection)))
        return await self.guard.apply(identity, effect)


@asynccontextmanager
async def open_inbox(kind: str, url: str, *, through: str | None = None, size: int = 1) -> AsyncIterator[Inbox]:
    """Create the tables at `url`, and yield an inbox that connects to it, or to `through`."""
    async with open_engine(url) as engine:
        await idempotency.create_tables_async(engine)
        async with engine.begin() as connection:
            await connection.run_sync(metadata.create_all)

    async with NativePool.open(through or url, kind, size) as pool:
        guard = add_native_drivers(TransactionGuard(None), {kind: NativeSource(pool)})
        yield Inbox(kind, NativeGuard(guard, kind))
