"""Stores roughly the highest position that relays have sent, because sent rows expire or are not kept at all.

It is a row of `reliamq_lock`, whose store is in a higher layer. Without that table or the permission, it is not stored.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from typing import Any

from sqlalchemy import BigInteger, Column, Double, MetaData, String, Table, insert, select, update
from sqlalchemy.exc import DBAPIError, IntegrityError
from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.database import READING, lacks_table, permanent_errors
from reliamq.database.schema.restores import RestoreInProgress, require_restored
from reliamq.database.transaction_settings import set_idle_timeout
from reliamq.runtime.errors import summarize_error
from reliamq.settings import TableSettings
from reliamq.spi import NotPermitted

__all__ = ["MAX_LAG", "HighWatermark", "allowed_lag"]

logger = logging.getLogger("reliamq.outbox")

ROW = "reliamq-sequence"
MAX_LAG = 10_000
NOT_PERMITTED = "only the kept rows can show that the outbox's sequence has gone back: %s"


def allowed_lag(watermark: int) -> int:
    """Return by how much a sent position may exceed the watermark. The limit keeps writes rare."""
    return min(watermark // 2, MAX_LAG)


class HighWatermark:
    """The stored high watermark of one outbox. An outage raises SQLAlchemy's errors, or OSError."""

    def __init__(self, engine: AsyncEngine, tables: TableSettings) -> None:
        self._engine = engine
        self._table = _lock_table(tables)
        self._query = select(self._table.c.token).filter_by(name=ROW)

    async def read(self) -> int:
        """Return the stored position, or 0."""
        with self._if_available():
            async with self._engine.execution_options(**{READING: True}).connect() as connection:
                return int(await connection.scalar(self._query) or 0)
        return 0

    async def raise_to(self, position: int) -> None:
        """Store a position, unless a higher one is stored."""
        table = self._table
        change = update(table).where(table.c.name == ROW, table.c.token < position).values(token=position)

        with self._if_available():
            async with self._engine.begin() as connection:
                await set_idle_timeout(connection)
                if not (await connection.execute(change)).rowcount and await connection.scalar(self._query) is None:
                    await connection.run_sync(require_restored, table)
                    await connection.execute(insert(table).values(name=ROW, token=position, until=0))

    @contextmanager
    def _if_available(self) -> Iterator[None]:
        try:
            with permanent_errors(self._engine.url):
                yield
        except NotPermitted as error:
            logger.info(NOT_PERMITTED, summarize_error(error))
        except (RestoreInProgress, IntegrityError) as error:  # the latter if another relay was first
            logger.debug("the high watermark of the outbox was not stored: %s", summarize_error(error))
        except DBAPIError as error:
            if not lacks_table(error, self._table.name):
                raise


@cache  # statements are cached per table
def _lock_table(tables: TableSettings) -> Table:
    columns: list[Column[Any]] = [Column("name", String), Column("token", BigInteger), Column("until", Double)]
    return Table(f"{tables.prefix}lock", MetaData(schema=tables.schema), *columns)
