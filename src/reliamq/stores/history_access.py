"""The transactions that the stores of `reliamq_history_group` and `reliamq_history_progress` share."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager

from sqlalchemy import Table
from sqlalchemy.exc import DBAPIError, IntegrityError
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine

from reliamq.database import lacks_table, permanent_errors
from reliamq.database.access import connect_for_reading, read_committed
from reliamq.database.conflicts import is_conflict
from reliamq.database.schema.restores import require_restored
from reliamq.database.transaction_settings import set_idle_timeout
from reliamq.idempotency.versions import retry_if
from reliamq.settings import TableSettings
from reliamq.stores.history_tables import history_tables, is_unusable

__all__ = ["HistoryTable", "unless_missing", "unless_unusable"]


class HistoryTable:
    """The base of those stores. Unless a method says otherwise, it raises NotPermitted and the database's errors."""

    def __init__(self, engine: AsyncEngine, settings: TableSettings) -> None:
        self._engine = engine
        self._settings = settings
        self._tables = history_tables(settings)

    @asynccontextmanager
    async def _reading(self, *complete: Table) -> AsyncIterator[AsyncConnection]:
        """Yield a connection for queries. Then raise RestoreInProgress if a `complete` table may have lacked rows."""
        async with connect_for_reading(self._engine, autocommit=not complete) as connection:
            yield connection
            await connection.run_sync(require_restored, *complete)

    async def _write[T](self, work: Callable[[AsyncConnection], Awaitable[T]], *related: Table) -> T:
        """Run `work` in a transaction, and again after a race with another process.

        Raises:
            RestoreInProgress: One of the two tables, or of the `related` ones, is being restored. Nothing is written.
        """
        engine = read_committed(self._engine)  # a read must see what the previous holder of a lock has committed

        async def attempt() -> T:
            async with engine.begin() as connection:
                await set_idle_timeout(connection)
                result = await work(connection)
                await connection.run_sync(require_restored, self._tables.progress, self._tables.group, *related)
                return result

        with permanent_errors(engine.url):
            return await retry_if(lambda error: isinstance(error, IntegrityError) or is_conflict(error), attempt)


@contextmanager
def unless_missing(table: Table) -> Iterator[None]:
    """End the block without an error if this table does not exist."""
    try:
        yield
    except DBAPIError as error:
        if not lacks_table(error, table.name):
            raise


@contextmanager
def unless_unusable() -> Iterator[None]:
    """End the block without an error if a table does not exist, or the database user may not use it."""
    try:
        yield
    except Exception as error:
        if not is_unusable(error):
            raise
