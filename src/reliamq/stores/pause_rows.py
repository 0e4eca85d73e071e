"""Keeps a row for each paused group in the table of locks: `owner` says who paused it, and `until` says when."""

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
from reliamq.settings import TableSettings
from reliamq.spi import ConfigurationError, StoreUnavailable

__all__ = ["SqlPauses"]

PREFIX = "reliamq-pause/"
READ_SECONDS, WRITE_SECONDS = 10.0, 70.0  # on SQLite a change waits up to a minute for the transactions of handlers


class SqlPauses:
    """Keeps in a SQL database which groups are paused.  tables: prefix and schema.

    Each method raises NotPermitted if the user lacks a right, ConfigurationError if the URL is wrong, and
    StoreUnavailable.  After StoreUnavailable or a cancellation, a change may have been made or not.
    """

    def __init__(self, engine: AsyncEngine, tables: TableSettings) -> None:
        self._engine, self._table = engine, placed(lock, tables)
        self._reading = engine.execution_options(**{READING: True})

    async def read(self, groups: Collection[str]) -> Mapping[str, Paused]:
        """Return the pauses of these groups, by group.  Without the table, no group is paused."""
        table = self._table
        query = select(table).where(table.c.name.in_([PREFIX + group for group in groups])).order_by(table.c.name)
        async with self._translating(READ_SECONDS), self._reading.connect() as connection:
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
        """Pause a group.  Return False if it was paused already; then its row stays as it is."""
        return await self._change(
            insert(self._table).values(name=PREFIX + group, token=0, owner=by, until=now_seconds())
        )

    async def remove(self, group: str) -> bool:
        """Resume a group.  Return False if it was not paused."""
        return await self._change(delete(self._table).where(self._table.c.name == PREFIX + group))

    async def _change(self, statement: Executable) -> bool:
        async def commit() -> bool:
            async with self._engine.begin() as connection:
                return bool((await connection.execute(statement)).rowcount)

        async with self._translating(WRITE_SECONDS):
            with suppress(IntegrityError):  # the row is there already
                return await retry_on_conflict(commit)
        return False

    @asynccontextmanager
    async def _translating(self, seconds: float) -> AsyncIterator[None]:
        """End the block after `seconds`, and raise errors of reliamq in place of those of the database."""
        url, table = self._engine.url, self._table
        try:
            with lasting_faults(url):
                async with asyncio.timeout(seconds):
                    yield
        except (SQLAlchemyError, OSError) as error:
            if lacks_table(error, table.name):
                raise ConfigurationError(
                    f"{shown(url)} has no table {table.fullname} yet, or is not the application's database; the tables "
                    "are made when the application starts, or by 'await app.create_tables()'"
                ) from error
            raise StoreUnavailable(shown(url), f"it cannot be used ({type(error).__name__})") from error
