"""The floor of each bucket: the position below which no row is left to send (PostgreSQL).

PostgreSQL keeps removed rows while an open transaction might still see them, and every claim would read them again.  So
each relay remembers a floor for each bucket, and reads from there.

A new row must not appear below a floor: it would be found late, and sent after later rows of its key.  A row gets its
position at INSERT and becomes visible at COMMIT.  So a floor is raised to a position only when every transaction that
may have drawn an earlier position has ended.  Such a transaction is recognised by its lock: it holds the table in mode
ROW EXCLUSIVE from before it draws a position until it ends (PostgreSQL's manual, "Table-Level Locks").

There is one exception: a requeue or a replay in another process may put rows back below a floor.  To find them, a relay
reads from the beginning every few seconds.
"""

from __future__ import annotations

import time
from dataclasses import dataclass
from datetime import datetime
from functools import cache
from typing import Any

from sqlalchemy import (
    ARRAY,
    BigInteger,
    ColumnElement,
    Select,
    bindparam,
    cast,
    column,
    func,
    select,
    table,
)
from sqlalchemy.dialects.postgresql import REGCLASS
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine
from sqlalchemy.sql.elements import Grouping

from reliamq.database import name_of
from reliamq.outbox.claims.plans import by_index
from reliamq.outbox.claims.rows import Rows
from reliamq.outbox.table import BUCKETS

__all__ = ["Floors", "floor_of"]

LOOK_SECONDS, WHOLE_SECONDS = 0.2, 5.0
"""How often a relay raises floors while it sends rows, and how often it looks for rows from the beginning."""


@dataclass(frozen=True, slots=True)
class Mark:
    """Says that all rows up to position `last` are visible once the transactions `writers` have ended."""

    last: int
    writers: frozenset[str]


class Floors:
    """Knows where one relay begins to read each bucket.  positions: the first position to read, by bucket number."""

    def __init__(self, engine: AsyncEngine, rows: Rows) -> None:
        self._engine, self._rows = engine, rows
        self._looked_at, self._whole_at = float("-inf"), time.monotonic()
        self._server: datetime | None = None
        self._looking = False
        self._last = 0
        self._mark: Mark | None = None
        self.positions = [0] * BUCKETS

    def claimed(self, last: int) -> None:
        """Note the position of the last row that a claim has returned."""
        self._last = max(self._last, last)

    def forget(self) -> None:
        """Make the next claim read each bucket from its beginning."""
        self._last, self._mark, self.positions = 0, None, [0] * BUCKETS

    async def look(self, *, idle: bool) -> None:
        """From time to time, ask the database for the first waiting row of each bucket, and read from there on.

        idle: True if the last claim found no row; then this asks less often.
        """
        now = time.monotonic()
        # Only one look runs at a time, because each needs the mark that the last one has left
        if self._looking or now < self._looked_at + (WHOLE_SECONDS if idle else LOOK_SECONDS):
            return
        self._looked_at, self._looking = now, True
        try:
            async with self._engine.connect() as connection:
                # This level shows the rows of transactions that have just ended
                await connection.execution_options(isolation_level="READ COMMITTED")
                async with connection.begin():
                    await by_index(connection)
                    await self._look(connection, now)
        finally:
            self._looking = False

    async def _look(self, connection: AsyncConnection, now: float) -> None:
        if (server := await connection.scalar(select(func.pg_postmaster_start_time()))) != self._server:
            self._server = server  # another server may draw positions again that the last one has lost
            self.forget()
        if now >= self._whole_at + WHOLE_SECONDS:
            self._whole_at = now
            await self._look_below(connection)
        if (mark := self._mark) is not None:
            if mark.writers & await _writers(connection, self._rows):
                return
            await self._raise(connection, mark.last + 1)
        last = self._last  # read before the writers, so that a transaction that is not among them draws a later one
        self._mark = Mark(last, await _writers(connection, self._rows))

    async def _look_below(self, connection: AsyncConnection) -> None:
        """Forget all floors if a row waits below one of them."""
        known = self.positions
        found = await connection.execute(_beginnings(self._rows), {"floors": [0] * BUCKETS})
        if any(one.position < known[one.number] for one in found):  # put back, or the database counts positions anew
            self.forget()

    async def _raise(self, connection: AsyncConnection, most: int) -> None:
        """Raise each floor to its bucket's first row, but not above the position `most`."""
        known = self.positions
        rows = await connection.execute(_beginnings(self._rows), {"floors": known})
        found = {one.number: one.position for one in rows}
        if self.positions is known:  # else the floors were forgotten meanwhile
            # From `most` on, rows may still appear
            self.positions = [min(found.get(bucket, most), most) for bucket in range(BUCKETS)]


async def _writers(connection: AsyncConnection, rows: Rows) -> frozenset[str]:
    return frozenset(await connection.scalars(_holders_of_the_table(rows)))


@cache
def _beginnings(rows: Rows) -> Select[Any]:
    """Return a query for the position of each bucket's first waiting row at or above its floor."""
    bucket = func.generate_series(0, BUCKETS - 1).table_valued("number", name="bucket").render_derived()
    row = rows.row
    of_bucket = row.bucket.between(bucket.c.number, bucket.c.number), row.position >= floor_of(bucket.c.number)
    first = select(row.position).where(*of_bucket, rows.waiting).order_by(row.bucket, row.position).limit(1)
    found = select(bucket.c.number, first.scalar_subquery().label("position")).subquery()
    return select(found).where(found.c.position.is_not(None))


@cache
def _holders_of_the_table(rows: Rows) -> Select[Any]:
    names = ("virtualtransaction", "database", "relation", "mode")
    lock, database = table("pg_locks", *map(column, names)), table("pg_database", column("oid"), column("datname"))
    here = select(database.c.oid).where(database.c.datname == func.current_database()).scalar_subquery()
    ours = lock.c.database == here, lock.c.relation == cast(name_of(rows.tables.message), REGCLASS)
    # Transactions in a two-phase commit have such a number too
    return select(lock.c.virtualtransaction).where(*ours, lock.c.mode == "RowExclusiveLock")


FLOORS = bindparam("floors", type_=ARRAY(BigInteger))
"""The parameter for `Floors.positions`."""


def floor_of(bucket: Any) -> ColumnElement[int]:
    """Return SQL for the floor of a bucket, the position from which it is read.  bucket: SQL for its number."""
    floor: ColumnElement[int] = Grouping(FLOORS)[bucket + 1]
    return floor
