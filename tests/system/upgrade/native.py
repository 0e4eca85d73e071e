"""The application on native connections. `UPGRADE_CONNECTION` names their class."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any

import anyio.to_thread
import asyncpg
import psycopg

from reliamq import Delivery, outbox, sync
from reliamq.topics import Topic
from tests.system.upgrade.application import Order, Shop, effect_of

__all__ = ["NativeShop"]

CONNECTION = os.environ["UPGRADE_CONNECTION"]
COUNT_ORDER = (
    "INSERT INTO accounts VALUES ({}, 1) ON CONFLICT (name) DO UPDATE SET last = accounts.last + 1 RETURNING last"
)
INSERT_EFFECT = (
    "INSERT INTO effects (for_group, account, number, attempt, version, process, connection) "
    "VALUES ({}, {}, {}, {}, {}, {}, {})"
)


class NativeShop(Shop):
    """Places orders, and handles them in the transactional groups, without a session."""

    def _bookkeeper(self) -> Callable[..., object]:
        def row(order: Order, delivery: Delivery) -> list[object]:
            self._fail_if_requested(order, delivery)
            return [*effect_of(order, delivery).values(), CONNECTION]

        async def with_asyncpg(order: Order, connection: asyncpg.Connection, delivery: Delivery) -> None:
            await connection.execute(_for_asyncpg(INSERT_EFFECT), *row(order, delivery))

        async def with_async_psycopg(order: Order, connection: psycopg.AsyncConnection, delivery: Delivery) -> None:
            await connection.execute(_for_psycopg(INSERT_EFFECT), row(order, delivery))

        def with_sync_psycopg(order: Order, connection: psycopg.Connection, delivery: Delivery) -> None:
            connection.execute(_for_psycopg(INSERT_EFFECT), row(order, delivery))

        handlers: dict[str, Callable[..., object]] = {
            "asyncpg.Connection": with_asyncpg,
            "psycopg.AsyncConnection": with_async_psycopg,
            "psycopg.Connection": with_sync_psycopg,
        }
        return handlers[CONNECTION]

    async def place(self, account: str, fails_in: str = "", topic: Topic[Order] | None = None) -> None:
        """Add an order to the outbox, in the transaction that counts it."""
        target = topic or self.orders

        def order(row: Any) -> Order:
            return Order(account=account, number=row[0], fails_in=fails_in)

        async def with_asyncpg() -> None:
            async with self.app.transaction(asyncpg.Connection) as connection:
                row = await connection.fetchrow(_for_asyncpg(COUNT_ORDER), account)
                await outbox.insert_async(connection, target, order(row))

        async def with_async_psycopg() -> None:
            async with self.app.transaction(psycopg.AsyncConnection) as connection:
                cursor = await connection.execute(_for_psycopg(COUNT_ORDER), [account])
                await outbox.insert_async(connection, target, order(await cursor.fetchone()))

        def with_sync_psycopg() -> None:
            with sync.transaction(self.app, psycopg.Connection) as connection:
                cursor = connection.execute(_for_psycopg(COUNT_ORDER), [account])
                outbox.insert(connection, target, order(cursor.fetchone()))

        if CONNECTION == "asyncpg.Connection":
            await with_asyncpg()
        elif CONNECTION == "psycopg.AsyncConnection":
            await with_async_psycopg()
        else:
            await anyio.to_thread.run_sync(with_sync_psycopg)


def _for_asyncpg(statement: str) -> str:
    return statement.format(*(f"${number + 1}" for number in range(statement.count("{}"))))


def _for_psycopg(statement: str) -> str:
    return statement.replace("{}", "%s")
