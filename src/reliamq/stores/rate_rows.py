"""Stores, for each rate-limited handler, the time until which calls are reserved, as a row in the lock table."""

from __future__ import annotations

import hashlib
from functools import partial

from sqlalchemy import false, insert, select, update
from sqlalchemy.exc import IntegrityError, SQLAlchemyError
from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.database import REPEATED, lasting_faults, now_seconds
from reliamq.database.urls import shown
from reliamq.handlers import Handler
from reliamq.idempotency.tables import lock, placed
from reliamq.idempotency.versions import retry_on_conflict
from reliamq.runtime.clock import Clock
from reliamq.runtime.errors import summarize_database_error
from reliamq.settings import TableSettings
from reliamq.spi import StoreUnavailable

__all__ = ["SqlRateLimitStore"]

MARGIN_SECONDS = 60.0
"""A reservation that ends this far beyond the expected time is cut short: a lower rate or a clock step caused it."""


class SqlRateLimitStore:
    """Allocates time slots on a SQL database's clock to the workers of a group (O8)."""

    def __init__(self, engine: AsyncEngine, clock: Clock, tables: TableSettings) -> None:
        self._engine = engine.execution_options(**{REPEATED: True})  # a reservation need not survive a power cut
        self._clock = clock
        self._table = placed(lock, tables)

    async def check_permissions(self) -> None:
        """Raise NotPermitted if the database user cannot write the table, because every call would wait forever."""
        table = self._table
        with lasting_faults(self._engine.url):
            async with self._engine.begin() as connection:
                await connection.execute(insert(table).from_select(table.c.keys(), select(table).where(false())))
                await connection.execute(update(table).where(false()).values(until=0.0))

    async def reserve(self, handler: Handler, seconds: float, *, within: float) -> float:
        """See `reliamq.consuming.rate_limiter.RateLimitStore`."""
        reserve = partial(self._reserve, _row_name(handler), seconds, within)
        try:
            try:
                return await retry_on_conflict(reserve)
            except IntegrityError:  # another worker has just inserted the row
                return await retry_on_conflict(reserve)
        except (SQLAlchemyError, OSError) as error:
            raise StoreUnavailable(
                shown(self._engine.url), f"it cannot be used ({summarize_database_error(error)})"
            ) from error

    async def _reserve(self, name: str, seconds: float, within: float) -> float:
        table = self._table
        query = select(table.c.until, now_seconds()).where(table.c.name == name).with_for_update()

        async with self._engine.begin() as connection:
            row = (await connection.execute(query)).one_or_none()
            if row is None:
                await connection.execute(insert(table).values(name=name, token=0, until=0.0))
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
