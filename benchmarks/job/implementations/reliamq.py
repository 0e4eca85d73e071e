"""reliamq with sessions or asyncpg connections. The last release also imports this module."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import cached_property
from typing import Any

import asyncpg
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from benchmarks.job.implementations.commands import CommandsJob
from benchmarks.job.implementations.shared import SESSION_EFFECT, SESSION_ORDER, in_threads
from benchmarks.job.workload import (
    ASYNCPG_EFFECT,
    ASYNCPG_ORDER,
    CONCURRENCY,
    PlaceOrder,
    Servers,
    parameters_of,
    row_of,
)
from benchmarks.orders import Order
from reliamq import Batch, Reliamq, outbox, sync
from reliamq.settings import Settings


class ReliamqJob(CommandsJob):
    """The job with reliamq.

    Args:
        servers: Where the turn runs.
        library: `session`, `sync-session` or `asyncpg`.
        driver: The driver in the database URL. By default, the URL names none.
        batch: Whether the handler has `Batch()`.
        concurrency: The number of handlers that run at once.
        recovery_seconds: Replaces the timeouts after which a killed process's messages are delivered again.
        settings: The settings that differ from the defaults.
    """

    def __init__(
        self,
        servers: Servers,
        *,
        library: str = "session",
        driver: str = "",
        batch: bool = False,
        concurrency: int = CONCURRENCY,
        recovery_seconds: int | None = None,
        **settings: Any,
    ) -> None:
        super().__init__(servers)
        self._library = library
        self._database = servers.database.replace("://", f"+{driver}://") if driver else servers.database
        self._batch = Batch() if batch else None
        self._concurrency = concurrency
        self._settings = {"broker": servers.broker, **settings}

        if recovery_seconds:
            self._settings |= {"worker": {"lease": recovery_seconds}, "relay": {"lease": recovery_seconds}}
            if servers.protocol == "kafka":
                self._settings["broker"] += f"?session_timeout_seconds={recovery_seconds}"

    @cached_property
    def app(self) -> Reliamq:
        app = Reliamq(Settings(database=self._database, uvloop=False, **self._settings))
        self._orders = app.topic(self.servers.topic, Order, key=lambda order: order.account)
        register = app.handler(
            self._orders, group="bench", effects="transaction", batch=self._batch, concurrency=self._concurrency
        )
        register(HANDLERS[self._library])
        return app

    @asynccontextmanager
    async def producer(self) -> AsyncIterator[PlaceOrder]:
        async with self.app:
            if self._library == "sync-session":
                with in_threads(self._place_with_sync_session) as place:
                    yield place
            else:
                yield self._place_with_session if self._library == "session" else self._place_with_asyncpg

    def _place_with_sync_session(self, order: Order) -> None:
        with sync.transaction(self.app) as session:
            session.execute(SESSION_ORDER, parameters_of(order))
            outbox.add(session, self._orders, order)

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


def apply_with_sync_session(order: Order, session: Session) -> None:
    session.execute(SESSION_EFFECT, parameters_of(order))


HANDLERS = {"session": apply_with_session, "sync-session": apply_with_sync_session, "asyncpg": apply_with_asyncpg}
