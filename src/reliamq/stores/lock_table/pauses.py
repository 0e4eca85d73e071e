"""Stores each paused group as a row in the lock table. `owner` is who paused it, and `until` is when."""

from __future__ import annotations

from collections.abc import AsyncIterator, Collection, Mapping
from contextlib import asynccontextmanager, suppress
from datetime import UTC, datetime
from functools import lru_cache

from sqlalchemy import Executable, Table, delete, literal, select
from sqlalchemy.exc import DBAPIError, IntegrityError
from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.database import now_seconds, permanent_errors
from reliamq.database.access import connect_without_transaction
from reliamq.database.autocommit import reader_of
from reliamq.database.urls import shown
from reliamq.runtime.inactivity import inactivity_timeout
from reliamq.settings import Settings, TableSettings
from reliamq.spi import ConfigurationError
from reliamq.stores.lock_table.access import LockTable
from reliamq.stores.lock_table.environment import DatabaseMark
from reliamq.stores.paused import Paused

__all__ = ["SqlPauses"]

PREFIX = "reliamq-pause/"
READ_TIMEOUT_SECONDS = 10.0
WRITE_TIMEOUT_SECONDS = 70.0  # on SQLite, a write waits up to a minute for handlers' transactions


@lru_cache(maxsize=16)
def _select_paused(table: Table, groups: tuple[str, ...]) -> Executable:
    row = table.c
    names = [literal(PREFIX + group) for group in groups]  # a plain list would be an expanding parameter
    return select(row.name, row.owner, row.until).where(row.name.in_(names)).order_by(row.name)


class SqlPauses(LockTable):
    """The paused groups in a SQL database.

    Each method raises NotPermitted if the user lacks a permission, ConfigurationError if the URL is invalid, and
    StoreUnavailable. After StoreUnavailable or a cancellation, a change may or may not have been made.
    """

    def __init__(self, engine: AsyncEngine, tables: TableSettings) -> None:
        super().__init__(engine, tables)
        self._open_reader = reader_of(engine)
        self._has_table = False

    async def read(self, groups: Collection[str]) -> Mapping[str, Paused]:
        """Return those of the groups that are paused. If the table is missing, none is."""
        query = _select_paused(self._table, tuple(groups))
        # The reader needs no ping and no transaction, but closes its connection after each error
        reader = self._open_reader() if self._has_table and groups else connect_without_transaction(self._engine)

        async with self._translating_errors(READ_TIMEOUT_SECONDS), reader as connection:
            try:
                rows = await connection.execute(query)
            except DBAPIError as error:
                self._has_table = False
                if self._is_missing(error):
                    return {}
                raise

        self._has_table = True
        return {
            name.removeprefix(PREFIX): Paused(datetime.fromtimestamp(until, UTC), owner or "")
            for name, owner, until in rows
        }

    async def check_environment(self, settings: Settings) -> None:
        """Raise WrongEnvironment if the database belongs to another environment."""
        async with self._translating_errors(READ_TIMEOUT_SECONDS):
            await DatabaseMark(self._engine, settings).check()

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
                async with inactivity_timeout(seconds):
                    yield
            except DBAPIError as error:
                if not self._is_missing(error):
                    raise
                raise ConfigurationError(
                    f"{shown(url)} has no table {self._table.fullname} yet, or is not the application's database; the "
                    "tables are created when the application starts, or by 'await app.create_tables()'"
                ) from error
