"""Named distributed locks in a SQL database (I4).

A lock is a lease, because its holder may die. The lease may also expire while a paused holder still believes that it
has the lock. So each holder gets a greater fencing token, and the protected system must reject smaller ones.
"""

from __future__ import annotations

import uuid
from contextlib import AbstractAsyncContextManager
from datetime import timedelta
from math import inf
from typing import Any

from sqlalchemy import and_, insert, select, update
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.database import now_seconds
from reliamq.database.restores import require_restored
from reliamq.idempotency.tables import lock, next_token, placed
from reliamq.idempotency.versions import retry_on_conflict
from reliamq.parts.holding import held
from reliamq.settings import DEFAULT_TABLES, TableSettings
from reliamq.spi import FencingToken

__all__ = ["SqlLock"]

CLOCK_STEP_SECONDS = 2.0
"""A lock that expires this much later than its holder's lease allows is shortened: the clock has stepped back."""


class SqlLock:
    """Stores distributed locks in a SQL database. They expire by the database's clock.

    Args:
        engine: The database.
        tables: The prefix and schema of the table.
    """

    def __init__(self, engine: AsyncEngine, *, tables: TableSettings = DEFAULT_TABLES) -> None:
        self._engine = engine
        self._table = placed(lock, tables)

    def hold(self, name: str, *, lease: timedelta, wait: timedelta) -> AbstractAsyncContextManager[FencingToken]:
        """See `reliamq.spi.DistributedLock.hold`."""
        return held(self, name, lease=lease.total_seconds(), wait=wait.total_seconds())

    async def take(self, name: str, lease: float) -> int | None:
        """See `reliamq.parts.holding.LockSteps`."""
        return await retry_on_conflict(lambda: self._take(name, lease))

    async def _take(self, name: str, lease: float) -> int | None:
        table = self._table
        values = {"owner": f"{uuid.uuid4().hex}/{lease!r}", "until": now_seconds() + lease}

        try:
            async with self._engine.begin() as connection:
                left = (table.c.until - now_seconds()).label("left")
                query = select(table.c.token, table.c.owner, left).where(table.c.name == name)
                row = (await connection.execute(query.with_for_update())).one_or_none()
                if row is None:
                    await connection.run_sync(require_restored, table)
                    token = next_token()
                    await connection.execute(insert(table).values(name=name, token=token, **values))
                    return token

                owners_lease = _lease_of(row.owner)
                if row.left > owners_lease + CLOCK_STEP_SECONDS:
                    until = now_seconds() + owners_lease
                    await connection.execute(update(table).where(table.c.name == name).values(until=until))
                if row.left > 0:
                    return None

                token = next_token(row.token)
                await connection.execute(update(table).where(table.c.name == name).values(token=token, **values))
                return token
        except IntegrityError:  # another process has just created the row, and holds the lock
            return None

    async def renew(self, token: FencingToken, lease: float) -> bool:
        """See `reliamq.parts.holding.LockSteps`."""
        return await self._change(token, until=now_seconds() + lease)

    async def give_back(self, token: FencingToken) -> None:
        """See `reliamq.parts.holding.LockSteps`."""
        await self._change(token, owner=None, until=0.0)

    async def _change(self, token: FencingToken, **values: Any) -> bool:
        table = self._table
        is_held = and_(table.c.name == token.name, table.c.token == token.value)
        async with self._engine.begin() as connection:
            return bool((await connection.execute(update(table).where(is_held).values(**values))).rowcount)


def _lease_of(owner: str | None) -> float:
    """Return the length of an owner's lease. Older versions do not store it."""
    _, separator, seconds = (owner or "").partition("/")
    return float(seconds) if separator else inf
