"""Stores, for each rate-limited handler, the time until which calls are reserved, as a row in the lock table."""

from __future__ import annotations

import hashlib
from functools import partial

from sqlalchemy import false, insert, select, update
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine

from reliamq.database import REPEATED, now_seconds, permanent_errors
from reliamq.handlers import Handler
from reliamq.runtime.clock import Clock
from reliamq.settings import TableSettings
from reliamq.stores.lock_table.access import LockTable

__all__ = ["SqlRateLimitStore"]

MARGIN_SECONDS = 60.0
"""A reservation that ends this far beyond the expected time is cut short: a lower rate or a clock step caused it."""


class SqlRateLimitStore(LockTable):
    """Allocates time slots on a SQL database's clock to the workers of a group (O8)."""

    def __init__(self, engine: AsyncEngine, clock: Clock, tables: TableSettings) -> None:
        super().__init__(
            engine.execution_options(**{REPEATED: True}), tables
        )  # a reservation need not survive a power cut
        self._clock = clock

    async def check_permissions(self) -> None:
        """Raise NotPermitted if the database user cannot write the table, because every call would wait forever."""
        table = self._table
        with permanent_errors(self._engine.url):
            async with self._engine.begin() as connection:
                await connection.execute(insert(table).from_select(table.c.keys(), select(table).where(false())))
                await connection.execute(update(table).where(false()).values(until=0.0))

    async def reserve(self, handler: Handler, seconds: float, *, within: float) -> float:
        """See `reliamq.consuming.rate_limiter.RateLimitStore`."""
        with self._reporting_outages():
            return await self._transact(partial(self._reserve, _row_name(handler), seconds, within))

    async def _reserve(self, name: str, seconds: float, within: float, connection: AsyncConnection) -> float:
        table = self._table
        query = select(table.c.until, now_seconds()).where(table.c.name == name).with_for_update()

        row = (await connection.execute(query)).one_or_none()
        if row is None:
            await self._insert(connection, {"name": name, "token": 0, "until": 0.0})
            row = (await connection.execute(query)).one()

        reserved_until = float(row[0])
        now = self._clock.shared(float(row[1]))
        wait = min(max(reserved_until - now, 0.0), seconds + MARGIN_SECONDS)
        ends = now + wait + (seconds if wait <= within else 0.0)
        await connection.execute(update(table).where(table.c.name == name).values(until=ends))
        return wait


def _row_name(handler: Handler) -> str:
    # A digest, because the three names together can be longer than the column
    digest = hashlib.sha256(f"{handler.topic.name}/{handler.group}/{handler.message_type}".encode()).hexdigest()
    return f"reliamq-rate/{handler.group}/{digest}"
