"""Named distributed locks in a SQL database (I4).

A lock is a lease, because its holder may die. The lease may also expire while a paused holder still believes that it
has the lock. So each holder gets a greater fencing token, and the protected system must reject smaller ones.

A token is at least the time in milliseconds, so an old row can be deleted without the next token being smaller.
"""

from __future__ import annotations

import logging
import time
import uuid
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import timedelta
from functools import partial
from math import inf
from typing import Any

import anyio
from sqlalchemy import and_, bindparam, delete, select, update
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine

from reliamq.database import now_seconds
from reliamq.database.access import connect_without_transaction
from reliamq.idempotency.tables import next_token
from reliamq.parts.holding import held
from reliamq.runtime.errors import summarize_error
from reliamq.settings import DEFAULT_TABLES, TableSettings
from reliamq.spi import FencingToken
from reliamq.stores.lock_table.access import LockTable

__all__ = ["RECONCILIATION_LOCK", "SqlLock"]

logger = logging.getLogger("reliamq.locks")

KEEP_SECONDS = 7 * 86_400
"""How long the row of an unused lock is kept. It must exceed any difference between the machines' clocks."""
RESERVED_PREFIX = "reliamq-"
"""Rows with such a name hold pauses, checkpoints and rate limits, and their `until` is no expiry."""
RECONCILIATION_LOCK = "reliamq-reconciliation"
PRUNE_ROWS = 100
PRUNE_INTERVAL_SECONDS = 3600.0
PRUNE_TIMEOUT_SECONDS = 5.0
CLOCK_STEP_SECONDS = 2.0
"""A lock that expires this much later than its holder's lease allows is shortened: the clock has stepped back."""


class SqlLock(LockTable):
    """Stores distributed locks in a SQL database. They expire by the database's clock.

    Args:
        engine: The database.
        tables: The prefix and schema of the table.
    """

    def __init__(self, engine: AsyncEngine, *, tables: TableSettings = DEFAULT_TABLES) -> None:
        super().__init__(engine, tables)
        self._prune_at = -inf

    @asynccontextmanager
    async def hold(self, name: str, *, lease: timedelta, wait: timedelta) -> AsyncIterator[FencingToken]:
        """See `reliamq.spi.DistributedLock.hold`. After the release, this occasionally deletes unused locks."""
        async with held(self, name, lease=lease.total_seconds(), wait=wait.total_seconds()) as token:
            yield token

        if time.monotonic() >= self._prune_at:
            await self._prune()

    async def _prune(self) -> None:
        self._prune_at = time.monotonic() + PRUNE_INTERVAL_SECONDS
        try:
            with anyio.fail_after(PRUNE_TIMEOUT_SECONDS, shield=True):
                if await self._delete_unused() == PRUNE_ROWS:
                    self._prune_at = -inf
        except Exception as error:  # the caller's block has succeeded
            logger.warning("cannot delete the rows of unused locks; retrying later: %s", summarize_error(error))

    async def _delete_unused(self) -> int:
        """Delete up to `PRUNE_ROWS` rows, and return how many were found."""
        row = self._table.c
        cutoff = now_seconds() - KEEP_SECONDS
        is_unused = and_(row.until < cutoff, row.token < cutoff * 1000, ~row.name.startswith(RESERVED_PREFIX))

        async with connect_without_transaction(self._engine) as connection:
            names = sorted(await connection.scalars(select(row.name).where(is_unused).limit(PRUNE_ROWS)))

        if names:
            # One at a time, because for a list of names, MySQL may scan and lock the whole table
            removal = delete(self._table).where(row.name == bindparam("unused"), is_unused)
            async with self._engine.begin() as connection:
                await connection.execute(removal, [{"unused": name} for name in names])
        return len(names)

    async def take(self, name: str, lease: float) -> int | None:
        """See `reliamq.parts.holding.LockSteps`."""
        return await self._transact(partial(self._take, name, lease))

    async def _take(self, name: str, lease: float, connection: AsyncConnection) -> int | None:
        table = self._table
        values = {"owner": f"{uuid.uuid4().hex}/{lease!r}", "until": now_seconds() + lease}

        left = (table.c.until - now_seconds()).label("left")
        query = select(table.c.token, table.c.owner, left).where(table.c.name == name)
        row = (await connection.execute(query.with_for_update())).one_or_none()
        if row is None:
            token = next_token()
            await self._insert(connection, {"name": name, "token": token, **values})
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

    async def renew(self, token: FencingToken, lease: float) -> bool:
        """See `reliamq.parts.holding.LockSteps`."""
        return await self._update_held(token, until=now_seconds() + lease)

    async def give_back(self, token: FencingToken) -> None:
        """See `reliamq.parts.holding.LockSteps`."""
        await self._update_held(token, owner=None, until=0.0)

    async def _update_held(self, token: FencingToken, **values: Any) -> bool:
        table = self._table
        is_held = and_(table.c.name == token.name, table.c.token == token.value)
        return await self._change(update(table).where(is_held).values(**values))


def _lease_of(owner: str | None) -> float:
    """Return the length of an owner's lease. Older versions do not store it."""
    _, separator, seconds = (owner or "").partition("/")
    return float(seconds) if separator else inf
