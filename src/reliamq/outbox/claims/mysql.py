"""Claim queries for MySQL and MariaDB.

The queries work around these weaknesses of their planners:

- If a range depends on a row of an outer query, they scan the index from the start.
- They sort a whole bucket, unless the bucket is selected with `=`.
- For an IN list, they look up every row of the table in the list.
- They turn EXISTS into a join with the whole table.
- They read a large body to determine its length.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from sqlalchemy import Select, literal, or_, select, text
from sqlalchemy.ext.asyncio import AsyncConnection

from reliamq.database import now_seconds
from reliamq.database.autocommit import Executor
from reliamq.outbox.claims.plain import PlainClaims
from reliamq.outbox.claims.rows import Rows, exclusion_parameters
from reliamq.outbox.table import BUCKETS

__all__ = ["MysqlClaims"]

SEMI_SYNCHRONOUS = text("SHOW GLOBAL VARIABLES LIKE 'rpl_semi_sync_%_enabled'")


class MysqlClaims(PlainClaims):
    """The claim queries of MySQL and MariaDB."""

    def __init__(self, rows: Rows) -> None:
        super().__init__(rows, _first)
        self._row_limit = 0  # adapts to the size of the bodies; 0 means the claim's own limit

    async def first_rows(
        self, connection: Executor, buckets: Sequence[int], limit: int, max_bytes: int, excluded: Sequence[str]
    ) -> Sequence[Sequence[Any]]:
        """See `PlainClaims.first_rows`."""
        row_limit = min(limit, self._row_limit or limit)
        found: Sequence[Any] = await super().first_rows(connection, buckets, row_limit, max_bytes, excluded)

        # Reading thousands of large rows to return only a few would take longer than a lease
        if sum(len(row.body) for row in found) >= max_bytes:
            self._row_limit = 2 * len(found)
        elif len(found) == self._row_limit:
            self._row_limit *= 2
        return found

    async def has_synchronous_standby(self, connection: AsyncConnection) -> bool:
        """See `PlainClaims.has_synchronous_standby`."""
        variables = await connection.execute(SEMI_SYNCHRONOUS)
        return any(value == "ON" and ("source" in name or "master" in name) for name, value in variables)

    async def free_buckets(self, connection: AsyncConnection, relay: str, excluded: Sequence[str]) -> Sequence[int]:
        """See `PlainClaims.free_buckets`."""
        rows = self._rows
        row = rows.row
        lease_row = rows.lease_row
        has_excluded = bool(excluded)
        parameters = exclusion_parameters(excluded)

        any_bucket = row.bucket.in_(range(BUCKETS))  # makes each bucket a range of the index
        in_retry = select(row.bucket).where(any_bucket, rows.not_parked, row.available_at > now_seconds()).distinct()
        retrying = (await connection.scalars(in_retry)).all()

        # Each bucket with rows in retry gets its own query, with the bucket number as a constant
        queries = {bucket: _first(rows, literal(bucket), limit=1, has_excluded=has_excluded) for bucket in retrying}
        ready = [bucket for bucket, query in queries.items() if await connection.scalar(query, parameters) is not None]

        conditions = (row.bucket == lease_row.bucket, *rows.due, *rows.not_excluded(has_excluded))
        first = select(row.bucket).where(*conditions).limit(1)
        if getattr(connection.dialect, "is_mariadb", False):  # with this order, MySQL would scan the primary key
            first = first.order_by(row.position)
        ready_without_retries = lease_row.bucket.not_in(retrying) & first.scalar_subquery().is_not(None)
        query = rows.free_buckets(or_(lease_row.bucket.in_(ready), ready_without_retries))
        return (await connection.scalars(query, {"relay": relay, **parameters})).all()


def _first(rows: Rows, bucket: Any, limit: Any, has_excluded: bool) -> Select[Any]:
    """Return a query for the positions of a bucket's first sendable rows."""
    row = rows.row
    conditions = (
        row.bucket == bucket,
        *rows.due,
        *rows.not_excluded(has_excluded),
        # MySQL would otherwise use a hash antijoin, which reads and sorts the whole bucket
        ~rows.waiting_for_retry(bucket).prefix_with("/*+ NO_SEMIJOIN() */").exists(),
    )
    return select(row.position).where(*conditions).order_by(row.position).limit(limit)
