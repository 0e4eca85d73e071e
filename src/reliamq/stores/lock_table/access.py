"""The transactions that all kinds of rows in the lock table share."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from sqlalchemy import Executable, insert
from sqlalchemy.exc import IntegrityError, SQLAlchemyError
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine

from reliamq.database import lacks_table
from reliamq.database.schema.restores import RestoreInProgress, require_restored
from reliamq.database.urls import shown
from reliamq.idempotency.tables import lock, placed
from reliamq.idempotency.versions import retry_on_conflict
from reliamq.runtime.errors import summarize_database_error
from reliamq.settings import TableSettings
from reliamq.spi import StoreUnavailable

__all__ = ["LockTable"]


class LockTable:
    """The base of the classes that each store one kind of row."""

    def __init__(self, engine: AsyncEngine, tables: TableSettings) -> None:
        self._engine = engine
        self._table = placed(lock, tables)

    async def _transact[T](self, change: Callable[[AsyncConnection], Awaitable[T]]) -> T:
        """Run `change` in a transaction, and again after a conflict with another process."""

        async def attempt() -> T:
            async with self._engine.begin() as connection:
                return await change(connection)

        try:
            return await retry_on_conflict(attempt)
        except IntegrityError:  # another process has just inserted the same row
            return await retry_on_conflict(attempt)

    async def _change(self, statement: Executable) -> bool:
        """Commit an update or a deletion, and return whether it has found a row."""
        result = await self._transact(lambda connection: connection.execute(statement))
        return bool(result.rowcount)

    async def _insert(self, connection: AsyncConnection, *rows: Mapping[str, Any]) -> None:
        """Insert rows. Raises RestoreInProgress if they could collide with those of a dump."""
        await connection.run_sync(require_restored, self._table)
        await connection.execute(insert(self._table).values(list(rows)))

    def _is_missing(self, error: Exception) -> bool:
        return lacks_table(error, self._table.name)

    @contextmanager
    def _reporting_outages(self) -> Iterator[None]:
        try:
            yield
        except (SQLAlchemyError, OSError, RestoreInProgress) as error:
            reason = f"it cannot be used ({summarize_database_error(error)})"
            raise StoreUnavailable(shown(self._engine.url), reason) from error
