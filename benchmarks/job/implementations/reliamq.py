"""reliamq with sessions or asyncpg connections. The last release also imports this module."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import cached_property
from typing import Any

import asyncpg
from sqlalchemy.ext.asyncio import AsyncSession

from benchmarks.job.implementations.commands import CommandsJob
from benchmarks.job.implementations.shared import SESSION_EFFECT, SESSION_ORDER
from benchmarks.job.workload import ASYNCPG_EFFECT, ASYNCPG_ORDER, PlaceOrder, Servers, parameters_of, row_of
from benchmarks.orders import Order
from reliamq import Batch, Reliamq, outbox
from reliamq.settings import Settings


class ReliamqJob(CommandsJob):
    """The job with reliamq.

    Args:
        servers: Where the turn runs.
        library: `session` or `asyncpg`.
        driver: The driver in the database URL. By default, the URL names none.
        batch: Whether the handler has `Batch()`.
        settings: The settings that differ from the defaults.
    """

    def __init__(
        self, servers: Servers, *, library: str = "session", driver: str = "", batch: bool = False, **settings: Any
    ) -> None:
        super().__init__(servers)
        self._uses_sessions = library == "session"
        self._database = servers.database.replace("://", f"+{driver}://") if driver else servers.database
        self._batch = Batch() if batch else None
        self._settings = settings

    @cached_property
    def app(self) -> Reliamq:
        app = Reliamq(Settings(broker=self.servers.broker, database=self._database, uvloop=False, **self._settings))
        self._orders = app.topic(self.servers.topic, Order, key=lambda order: order.account)
        handler = apply_with_session if self._uses_sessions else apply_with_asyncpg
        app.handler(self._orders, group="bench", effects="transaction", batch=self._batch)(handler)
        return app

    @asynccontextmanager
    async def producer(self) -> AsyncIterator[PlaceOrder]:
        async with self.app:
            yield self._place_with_session if self._uses_sessions else self._place_with_asyncpg

    async def _place_with_session(self, order: Order) -> None:
        async with self.app.transaction() as session:
            await session.execute(SESSION_ORDER, parameters_of(order))
            outbox.add(session, self._orders, order)

    async def _place_with_asyncpg(self, order: Order) -> None:
        async with self.app.transaction(asyncpg.Connection) as connection:
            await connection.execute(ASYNCPG_ORDER, *row_of(order))
            await outbox.insert_async(connection, self._orders, order)


async def apply_with_session(order: Order, session: AsyncSession) -> None:
    await session.execute(SESSION_EFFECT, parameters_of(order))


async def apply_with_asyncpg(order: Order, connection: asyncpg.Connection) -> None:
    await connection.execute(ASYNCPG_EFFECT, *row_of(order))
