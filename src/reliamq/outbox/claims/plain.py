"""What the claims on SQLite and on MySQL have in common: they read each bucket from its beginning."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from functools import cache
from itertools import zip_longest
from typing import Any

from sqlalchemy import Integer, Select, bindparam, select, union_all
from sqlalchemy.ext.asyncio import AsyncConnection

from reliamq.outbox.claims.rows import LIMIT, MAX_BYTES, SHARE, Rows, bytes_before, resting_parameters, share_of

__all__ = ["PlainClaims"]

First = Callable[[Rows, Any, Any, bool], Select[Any]]
"""Takes an outbox, a bucket's number, a limit and `some_rest`.  Returns a query for the bucket's first positions."""


class PlainClaims(ABC):
    """See `reliamq.outbox.claims.Claims`.

    first: returns the query for the first positions of one bucket.
    """

    def __init__(self, rows: Rows, first: First) -> None:
        self._rows, self._first = rows, first
        self._lease = rows.lease(rows.lease_of.bucket.in_(bindparam("buckets", expanding=True)))

    async def prepare(self, *, idle: bool) -> None:  # noqa: B027  # the databases with these claims need none of it
        """Do nothing, because these queries need no preparation."""

    def forget(self) -> None:  # noqa: B027
        """Do nothing, because these claims read each bucket from its beginning anyway."""

    async def plan_settlement(self, connection: AsyncConnection) -> None:  # noqa: B027
        """Do nothing: SQLite uses the index by itself, and the statements have a hint for MySQL."""

    async def anything(self, connection: AsyncConnection, resting: Sequence[str]) -> bool:
        """See `reliamq.outbox.claims.Claims.anything`."""
        return await connection.scalar(_anything(self._rows, bool(resting)), resting_parameters(resting)) is not None

    async def lease(
        self, connection: AsyncConnection, relay: str, seconds: float, resting: Sequence[str], *, shares: bool
    ) -> Sequence[int]:
        """See `reliamq.outbox.claims.Claims.lease`."""
        free = await self.free_buckets(connection, relay, resting)
        taken = free[: (len(free) + 1) // 2] if shares else free
        if taken:
            await connection.execute(self._lease, {"buckets": taken, "relay": relay, "seconds": seconds})
        return taken

    async def has_synchronous_standby(self, connection: AsyncConnection) -> bool:
        """Return False, which is the answer for SQLite."""
        del connection
        return False

    @abstractmethod
    async def free_buckets(self, connection: AsyncConnection, relay: str, resting: Sequence[str]) -> Sequence[int]:
        """Lock the free buckets that have rows to send, and return their numbers, the longest free first.

        relay: the name of the relay, whose own buckets count as free.  resting: topics whose rows do not count.
        """

    async def first_rows(
        self, connection: AsyncConnection, buckets: Sequence[int], limit: int, max_bytes: int, resting: Sequence[str]
    ) -> Sequence[Sequence[Any]]:
        """See `reliamq.outbox.claims.Claims.first_rows`."""
        # Filled up to a power of two with a bucket that does not exist, because each new query is slow to compile
        room = 1 << (len(buckets) - 1).bit_length()
        chosen = {f"bucket_{number}": bucket for number, bucket in zip_longest(range(room), buckets, fillvalue=-1)}
        parameters = {**chosen, "share": share_of(buckets, limit), "limit": limit, "max_bytes": max_bytes}
        question = _chosen_rows(self._rows, room, self._first, bool(resting))
        found: Sequence[Any] = (await connection.execute(question, {**parameters, **resting_parameters(resting)})).all()
        return found


@cache
def _anything(rows: Rows, some_rest: bool) -> Select[Any]:
    """Return a query that finds one row to send, if there is any.  some_rest: True leaves out resting topics."""
    return select(rows.row.bucket).where(*rows.may_go(some_rest)).order_by(rows.row.bucket, rows.row.position).limit(1)


@cache  # for each number of buckets, because making the query anew costs more than the database's work
def _chosen_rows(rows: Rows, buckets: int, first: First, some_rest: bool) -> Select[Any]:
    """Return the query for the first rows of several buckets.

    buckets: how many there are.  some_rest: True leaves out resting topics.
    """
    numbers = [bindparam(f"bucket_{number}", type_=Integer) for number in range(buckets)]
    # Each bucket is read by the index: one ORDER BY over all of them would sort the whole backlog
    union = union_all(*[select(first(rows, number, SHARE, some_rest).subquery()) for number in numbers]).subquery()
    chosen = select(union.c.position).order_by(union.c.position).limit(LIMIT).subquery()
    row = rows.row
    # Only lengths are read here, or the database would copy the bodies to a table on disk
    before = bytes_before(row.body, row.position).label("before")
    sized = select(row.position, before).join(chosen, chosen.c.position == row.position).subquery()
    fits = (sized.c.position == row.position) & (sized.c.before < MAX_BYTES)
    return select(*rows.columns).join(sized, fits).order_by(row.position)
