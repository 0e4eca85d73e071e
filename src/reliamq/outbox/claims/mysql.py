"""Claims on MySQL and MariaDB.  Their queries avoid what the planners of these databases do badly:

- If a range depends on a row of an outer query, they read the index from its beginning.
- They sort a whole bucket, unless the condition for the bucket is written with `=`.
- For an IN list, they look up every row of the table in the list.
- They turn EXISTS into a join with the whole table.
- To know the length of a large body, they read the body.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from sqlalchemy import Select, literal, or_, select, text
from sqlalchemy.ext.asyncio import AsyncConnection

from reliamq.database import now_seconds
from reliamq.outbox.claims.plain import PlainClaims
from reliamq.outbox.claims.rows import Rows, resting_parameters
from reliamq.outbox.table import BUCKETS

__all__ = ["MysqlClaims"]

SEMI_SYNCHRONOUS = text("SHOW GLOBAL VARIABLES LIKE 'rpl_semi_sync_%_enabled'")


class MysqlClaims(PlainClaims):
    """See `reliamq.outbox.claims.Claims`."""

    def __init__(self, rows: Rows) -> None:
        super().__init__(rows, _first)
        self._most = 0  # how many rows this relay reads at once; 0: as many as the limit allows

    async def first_rows(
        self, connection: AsyncConnection, buckets: Sequence[int], limit: int, max_bytes: int, resting: Sequence[str]
    ) -> Sequence[Sequence[Any]]:
        """See `reliamq.outbox.claims.Claims.first_rows`."""
        most = min(limit, self._most or limit)
        found: Sequence[Any] = await super().first_rows(connection, buckets, most, max_bytes, resting)
        # To read thousands of large rows and return a few would take longer than a lease
        if sum(len(one.body) for one in found) >= max_bytes:
            self._most = 2 * len(found)
        elif len(found) == most:
            self._most = 2 * most
        return found

    async def has_synchronous_standby(self, connection: AsyncConnection) -> bool:
        """See `reliamq.outbox.claims.Claims.has_synchronous_standby`."""
        variables = await connection.execute(SEMI_SYNCHRONOUS)
        return any(value == "ON" and ("source" in name or "master" in name) for name, value in variables)

    async def free_buckets(self, connection: AsyncConnection, relay: str, resting: Sequence[str]) -> Sequence[int]:
        """See `PlainClaims.free_buckets`."""
        rows, row, lease_of = self._rows, self._rows.row, self._rows.lease_of
        somewhere = row.bucket.in_(range(BUCKETS))  # so that each bucket is a range of the index
        later = select(row.bucket).where(somewhere, rows.waiting, row.available_at > now_seconds()).distinct()
        held = (await connection.scalars(later)).all()
        some_rest, parameters = bool(resting), resting_parameters(resting)
        # Each bucket with rows in retry gets a query of its own, with its number as a constant
        firsts = {bucket: _first(rows, literal(bucket), limit=1, some_rest=some_rest) for bucket in held}
        ready = [bucket for bucket, one in firsts.items() if await connection.scalar(one, parameters) is not None]
        of_bucket = row.bucket == lease_of.bucket, *rows.due, *rows.awake(some_rest)
        first = select(row.bucket).where(*of_bucket).order_by(row.position).limit(1)
        free_of_holds = lease_of.bucket.not_in(held) & first.scalar_subquery().is_not(None)
        query = rows.free_buckets(or_(lease_of.bucket.in_(ready), free_of_holds))
        return (await connection.scalars(query, {"relay": relay, **parameters})).all()


def _first(rows: Rows, bucket: Any, limit: Any, some_rest: bool) -> Select[Any]:
    """Return a query for the positions of a bucket's first rows to send.  some_rest: True leaves out resting topics."""
    row = rows.row
    of_bucket = (row.bucket == bucket, *rows.due, *rows.awake(some_rest), ~rows.waiting_for_retry(bucket).exists())
    return select(row.position).where(*of_bucket).order_by(row.position).limit(limit)
