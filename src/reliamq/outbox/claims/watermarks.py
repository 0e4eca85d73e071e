"""The low watermark of each bucket on PostgreSQL: the position below which no row remains to be sent.

PostgreSQL keeps dead rows while an open transaction might still see them, and every claim would scan them again. Each
relay therefore tracks a low watermark per bucket, and starts reading there.

A new row must never appear below a watermark: it would be found late, and sent after later rows with its key. A row
gets its position at INSERT but becomes visible at COMMIT. So a watermark advances to a position only after every
transaction that may have been assigned an earlier position has ended. Such a transaction is identified by its ROW
EXCLUSIVE lock on the table, which it holds from before it gets a position until it ends (PostgreSQL manual,
"Table-Level Locks").

The exception is a requeue or a replay in another process, which can put rows back below a watermark. To find them, a
relay scans from the start every few seconds, or less often if dead rows make that slow.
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
from sqlalchemy.sql.elements import Grouping

from reliamq.database import name_of
from reliamq.database.autocommit import Autocommit, AutocommitConnection
from reliamq.outbox.claims.other_topics import OtherTopics
from reliamq.outbox.claims.rows import Rows
from reliamq.outbox.table import BUCKETS

__all__ = ["LowWatermarks", "first_pending", "watermark_of"]

REFRESH_SECONDS = 0.2
"""How often a busy relay advances its watermarks."""
FEW_ROWS = 100
FEW_ROWS_FACTOR = 25
"""The interval is this much longer until `FEW_ROWS` were claimed. A refresh costs more than so few dead rows."""
FULL_SCAN_SECONDS = 5.0
"""How often a relay checks for rows below its watermarks."""
SLOW_SCAN_SECONDS = 0.25
MAX_SCAN_FACTOR = 12
"""If that check takes longer than `SLOW_SCAN_SECONDS`, its interval grows in proportion, by at most this factor."""
_SERVER_START = select(func.pg_postmaster_start_time())


@dataclass(frozen=True, slots=True)
class Horizon:
    """All rows up to position `last` are visible once the transactions in `writers` have ended."""

    last: int
    writers: frozenset[str]


class LowWatermarks:
    """Tracks where one relay starts reading each bucket.

    Attributes:
        positions: The first position to read, indexed by bucket number.
        other_topics: The search behind a backlog, which advances and starts over with the watermarks.
    """

    def __init__(self, autocommit: Autocommit, rows: Rows) -> None:
        self._autocommit = autocommit
        self._rows = rows
        self._refreshed_at = float("-inf")
        self._full_scan_at = time.monotonic()
        self._full_scan_factor = 1.0
        self._server_started_at: datetime | None = None
        self._is_refreshing = False
        self._claimed_rows = 0  # since the last refresh
        self._last = 0
        self._horizon: Horizon | None = None
        self.positions = [0] * BUCKETS
        self.other_topics = OtherTopics(rows)

    def record_claim(self, last: int, count: int) -> None:
        """Record that a claim has seen a row at the position `last`, and returned `count` rows."""
        self._claimed_rows += count
        self._last = max(self._last, last)

    def record_server(self, started_at: datetime) -> None:
        """Record which server has answered a claim. After a failover, start over without waiting for a refresh."""
        if started_at != self._server_started_at:
            self.reset()
            self._refreshed_at = float("-inf")

    def reset(self) -> None:
        """Make the next claim read each bucket from the start."""
        self._last = 0
        self._horizon = None
        self.positions = [0] * BUCKETS
        self.other_topics = OtherTopics(self._rows)

    async def refresh(self, *, idle: bool) -> None:
        """Advance the watermarks to each bucket's first pending row, if the refresh interval has passed.

        Args:
            idle: Whether the last claim was empty, which lengthens the interval.
        """
        now = time.monotonic()
        busy_seconds = REFRESH_SECONDS * (FEW_ROWS_FACTOR if self._claimed_rows < FEW_ROWS else 1)
        # Only one refresh runs at a time, because each depends on the horizon that the previous one recorded
        if self._is_refreshing or now < self._refreshed_at + (FULL_SCAN_SECONDS if idle else busy_seconds):
            return

        self._refreshed_at = now
        self._claimed_rows = 0
        self._is_refreshing = True
        try:
            # Each statement has a new snapshot, and so sees the rows of transactions that have just ended
            async with self._autocommit.connect() as connection:
                await self._refresh(connection, now)
        finally:
            self._is_refreshing = False

    async def _refresh(self, connection: AutocommitConnection, now: float) -> None:
        started_at = await connection.scalar(_SERVER_START)
        if started_at != self._server_started_at:  # a new server may reuse positions that the old server lost
            self._server_started_at = started_at
            self.reset()

        if now >= self._full_scan_at + FULL_SCAN_SECONDS * self._full_scan_factor:
            self._full_scan_at = now
            await self._scan_below(connection)
            self._full_scan_factor = min(max(1.0, (time.monotonic() - now) / SLOW_SCAN_SECONDS), MAX_SCAN_FACTOR)

        if min(self.positions) > self._last:  # they cannot advance before another row is seen
            return

        highest = await self.other_topics.highest_position(connection)
        if (horizon := self._horizon) is not None:
            if horizon.writers & await _writers(connection, self._rows):
                return
            await self._advance(connection, horizon.last + 1)
            await self.other_topics.search(connection, min(self.positions), horizon.last + 1)

        # Read before the writers, so that any transaction not among them gets a later position
        last = max(self._last, highest)
        self._horizon = Horizon(last, await _writers(connection, self._rows))

    async def _scan_below(self, connection: AutocommitConnection) -> None:
        """Reset all watermarks if a row is pending below any of them."""
        known = self.positions
        found = await connection.execute(first_pending(self._rows), {"watermarks": [0] * BUCKETS})
        if any(position < known[bucket] for bucket, position in found):  # requeued, replayed, or the sequence restarted
            self.reset()

    async def _advance(self, connection: AutocommitConnection, limit: int) -> None:
        """Advance each watermark to its bucket's first row, but not beyond the position `limit`."""
        known = self.positions
        rows = await connection.execute(first_pending(self._rows), {"watermarks": known})
        found = dict(map(tuple, rows))
        if self.positions is known:  # otherwise the watermarks were reset in the meantime
            # New rows may still appear at `limit` and above
            self.positions = [min(found.get(bucket, limit), limit) for bucket in range(BUCKETS)]


async def _writers(connection: AutocommitConnection, rows: Rows) -> frozenset[str]:
    return frozenset(row[0] for row in await connection.execute(_table_lock_holders(rows)))


@cache
def first_pending(rows: Rows) -> Select[Any]:
    """Return a query for the position of each bucket's first pending row at or above its watermark."""
    bucket = func.generate_series(0, BUCKETS - 1).table_valued("number", name="bucket").render_derived()
    row = rows.row
    conditions = row.bucket.between(bucket.c.number, bucket.c.number), row.position >= watermark_of(bucket.c.number)
    first = select(row.position).where(*conditions, rows.not_parked).order_by(row.bucket, row.position).limit(1)
    found = select(bucket.c.number, first.scalar_subquery().label("position")).subquery()
    return select(found).where(found.c.position.is_not(None))


@cache
def _table_lock_holders(rows: Rows) -> Select[Any]:
    names = ("virtualtransaction", "database", "relation", "mode")
    lock = table("pg_locks", *map(column, names))
    database = table("pg_database", column("oid"), column("datname"))

    current = select(database.c.oid).where(database.c.datname == func.current_database()).scalar_subquery()
    on_outbox = (lock.c.database == current, lock.c.relation == cast(name_of(rows.tables.message), REGCLASS))
    # Prepared transactions (two-phase commit) have a virtual transaction id too
    return select(lock.c.virtualtransaction).where(*on_outbox, lock.c.mode == "RowExclusiveLock")


WATERMARKS = bindparam("watermarks", type_=ARRAY(BigInteger))
"""The bind parameter for `LowWatermarks.positions`."""


def watermark_of(bucket: Any) -> ColumnElement[int]:
    """Return a SQL expression for the low watermark of a bucket, given an expression for the bucket number."""
    watermark: ColumnElement[int] = Grouping(WATERMARKS)[bucket + 1]
    return watermark
