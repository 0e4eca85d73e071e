"""Shortens leases and retry delays after the database clock has stepped back (O8).

Both are stored as expiry times, so a backward step would extend them by the size of the step.
"""

from __future__ import annotations

import logging
import time
from math import inf

from sqlalchemy import ColumnElement, case, select, text, update
from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.database import now_seconds
from reliamq.database.access import connect_without_transaction
from reliamq.database.autocommit import reader_of
from reliamq.database.transaction_settings import set_idle_timeout
from reliamq.outbox.table import BUCKETS, OutboxTables
from reliamq.runtime.backoff import exponential_delay

__all__ = ["ClockSteps", "retry_seconds"]

logger = logging.getLogger("reliamq.outbox")

MAX_RETRY_SECONDS = 300.0
DOUBLINGS = 9  # until the delay reaches its maximum
CHECK_SECONDS = 5.0
TOLERANCE_SECONDS = 2.0
LEASE_MARGIN_SECONDS = 60.0
"""A relay that did not observe the step allows for other relays whose leases are this much longer than its own."""
_NOW = select(now_seconds())


def retry_seconds(attempts: int) -> float:
    """Return the retry delay for a row that the broker has rejected `attempts` times."""
    return exponential_delay(1.0, steps=attempts, ceiling=MAX_RETRY_SECONDS)


class ClockSteps:
    """Detects backward steps by comparing the database clock with the relay's monotonic clock."""

    def __init__(self, engine: AsyncEngine, tables: OutboxTables) -> None:
        self._engine = engine
        self._open_reader = reader_of(engine)
        self._tables = tables
        self._checked_at = -inf
        self._min_offset: float | None = None

    async def correct(self, lease_seconds: float) -> None:
        """Shorten overlong leases and retry delays on the first call and after a step. Database errors propagate."""
        before = time.monotonic()
        if before < self._checked_at + CHECK_SECONDS:
            return

        async with self._open_reader() as reader:
            now = float((await reader.execute(_NOW)).one()[0])
        after = time.monotonic()

        if self._min_offset is None:
            await self._shorten(lease_seconds, LEASE_MARGIN_SECONDS)
        elif (step := self._min_offset - (now - before)) > TOLERANCE_SECONDS:
            logger.warning("the database's clock went back by %.0f s; delayed messages and schedules follow it", step)
            await self._shorten(lease_seconds, TOLERANCE_SECONDS)

        self._min_offset = now - after
        self._checked_at = after

    async def _shorten(self, lease_seconds: float, margin: float) -> None:
        leases = self._tables.lease
        lease_end = now_seconds() + lease_seconds
        is_long_lease = leases.c.owner.is_not(None) & (leases.c.until > lease_end + margin)

        rows = self._tables.message
        delays = {attempts: retry_seconds(attempts) for attempts in range(1, DOUBLINGS)}
        retry_end = now_seconds() + case(delays, value=rows.c.attempts, else_=MAX_RETRY_SECONDS)
        is_long_retry = self._is_retrying() & (rows.c.available_at > retry_end + TOLERANCE_SECONDS)

        for column, is_long, end in (
            (leases.c.until, is_long_lease, lease_end),
            (rows.c.available_at, is_long_retry, retry_end),
        ):
            async with connect_without_transaction(self._engine) as connection:  # no write lock in the usual case
                if await connection.scalar(select(column).where(is_long).limit(1)) is None:
                    continue

            async with self._engine.begin() as connection:
                await set_idle_timeout(connection)
                await connection.execute(update(column.table).where(is_long).values({column: end}))

    def _is_retrying(self) -> ColumnElement[bool]:
        """Return the condition in the form with which every database uses the index of rows in retry."""
        row = self._tables.message.c
        return row.bucket.in_(range(BUCKETS)) & text("available_at > 0") & (row.attempts > 0)
