"""Stores each paused group as a row in the lock table. `owner` is who paused it, and `until` is when."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Collection, Mapping
from contextlib import asynccontextmanager, suppress
from datetime import UTC, datetime

from sqlalchemy import Executable, delete, insert, select
from sqlalchemy.exc import DBAPIError, IntegrityError, SQLAlchemyError
from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.consuming.pause_state import Paused
from reliamq.database import READING, lacks_table, lasting_faults, now_seconds
from reliamq.database.urls import shown
from reliamq.idempotency.tables import lock, placed
from reliamq.idempotency.versions import retry_on_conflict
from reliamq.runtime.errors import summarize_database_error
from reliamq.settings import TableSettings
from reliamq.spi import ConfigurationError, StoreUnavailable

__all__ = ["SqlPauses"]

PREFIX = "reliamq-pause/"
READ_TIMEOUT_SECONDS = 10.0
WRITE_TIMEOUT_SECONDS = 70.0  # on SQLite, a write waits up to a minute for handlers' transactions


class SqlPauses:
    """The paused groups in a SQL database.

    Each method raises NotPermitted if the user lacks a permission, ConfigurationError if the URL is invalid, and
    StoreUnavailable. After StoreUnavailable or a cancellation, a change may or may not have been made.
    """

    def __init__(self, engine: AsyncEngine, tables: TableSettings) -> None:
        self._engine = engine
        self._read_engine = engine.execution_options(**{READING: True})
        self._table = placed(lock, tables)

    async def read(self, groups: Collection[str]) -> Mapping[str, Paused]:
        """Return those of the groups that are paused. If the table is missing, none is."""
        table = self._table
        query = select(table).where(table.c.name.in_([PREFIX + group for group in groups])).order_by(table.c.name)

        async with self._translating_errors(READ_TIMEOUT_SECONDS), self._read_engine.connect() as connection:
            try:
                rows = await connection.execute(query)
            except DBAPIError as error:
                if lacks_table(error, table.name):
                    return {}
                raise

        return {
            row.name.removeprefix(PREFIX): Paused(datetime.fromtimestamp(row.until, UTC), row.owner or "")
            for row in rows
        }

    async def add(self, group: str, by: str) -> bool:
        """Pause a group. If it is already paused, leave its row unchanged and return False."""
        return await self._write(
            insert(self._table).values(name=PREFIX + group, token=0, owner=by, until=now_seconds())
        )

    async def remove(self, group: str) -> bool:
        """Resume a group. Return False if it was not paused."""
        return await self._write(delete(self._table).where(self._table.c.name == PREFIX + group))

    async def _write(self, statement: Executable) -> bool:
        async def commit() -> bool:
            async with self._engine.begin() as connection:
                return bool((await connection.execute(statement)).rowcount)

        async with self._translating_errors(WRITE_TIMEOUT_SECONDS):
            with suppress(IntegrityError):  # the row already exists
                return await retry_on_conflict(commit)
        return False

    @asynccontextmanager
    async def _translating_errors(self, seconds: float) -> AsyncIterator[None]:
        """Time the block out after `seconds`, and translate database errors into reliamq's."""
        url = self._engine.url
        table = self._table

        try:
            with lasting_faults(url):
                async with asyncio.timeout(seconds):
                    yield
        except (SQLAlchemyError, OSError) as error:
            if lacks_table(error, table.name):
                raise ConfigurationError(
                    f"{shown(url)} has no table {table.fullname} yet, or is not the application's database; the tables "
                    "are created when the application starts, or by 'await app.create_tables()'"
                ) from error
            raise StoreUnavailable(shown(url), f"it cannot be used ({summarize_database_error(error)})") from error
