"""Stores each paused group as a row in the lock table. `owner` is who paused it, and `until` is when."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Collection, Mapping
from contextlib import asynccontextmanager, suppress
from datetime import UTC, datetime

from sqlalchemy import delete, select
from sqlalchemy.exc import DBAPIError, IntegrityError

from reliamq.consuming.pause_state import Paused
from reliamq.database import now_seconds, permanent_errors
from reliamq.database.urls import shown
from reliamq.spi import ConfigurationError
from reliamq.stores.lock_table.access import LockTable

__all__ = ["SqlPauses"]

PREFIX = "reliamq-pause/"
READ_TIMEOUT_SECONDS = 10.0
WRITE_TIMEOUT_SECONDS = 70.0  # on SQLite, a write waits up to a minute for handlers' transactions


class SqlPauses(LockTable):
    """The paused groups in a SQL database.

    Each method raises NotPermitted if the user lacks a permission, ConfigurationError if the URL is invalid, and
    StoreUnavailable. After StoreUnavailable or a cancellation, a change may or may not have been made.
    """

    async def read(self, groups: Collection[str]) -> Mapping[str, Paused]:
        """Return those of the groups that are paused. If the table is missing, none is."""
        table = self._table
        query = select(table).where(table.c.name.in_([PREFIX + group for group in groups])).order_by(table.c.name)

        async with self._translating_errors(READ_TIMEOUT_SECONDS), self._reading.connect() as connection:
            try:
                rows = await connection.execute(query)
            except DBAPIError as error:
                if self._is_missing(error):
                    return {}
                raise

        return {
            row.name.removeprefix(PREFIX): Paused(datetime.fromtimestamp(row.until, UTC), row.owner or "")
            for row in rows
        }

    async def add(self, group: str, by: str) -> bool:
        """Pause a group. If it is already paused, leave its row unchanged and return False."""
        row = {"name": PREFIX + group, "token": 0, "owner": by, "until": now_seconds()}

        async with self._translating_errors(WRITE_TIMEOUT_SECONDS):
            with suppress(IntegrityError):  # the row already exists
                await self._transact(lambda connection: self._insert(connection, row))
                return True
        return False

    async def remove(self, group: str) -> bool:
        """Resume a group. Return False if it was not paused."""
        async with self._translating_errors(WRITE_TIMEOUT_SECONDS):
            return await self._change(delete(self._table).where(self._table.c.name == PREFIX + group))

    @asynccontextmanager
    async def _translating_errors(self, seconds: float) -> AsyncIterator[None]:
        """Time the block out after `seconds`, and translate database errors into reliamq's."""
        url = self._engine.url

        with self._reporting_outages(), permanent_errors(url):
            try:
                async with asyncio.timeout(seconds):
                    yield
            except DBAPIError as error:
                if not self._is_missing(error):
                    raise
                raise ConfigurationError(
                    f"{shown(url)} has no table {self._table.fullname} yet, or is not the application's database; the "
                    "tables are created when the application starts, or by 'await app.create_tables()'"
                ) from error
