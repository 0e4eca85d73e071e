"""The base of the claim queries for SQLite and MySQL, which read each bucket from the start."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from functools import cache
from itertools import zip_longest
from typing import Any

from sqlalchemy import Integer, Select, bindparam, select, union_all
from sqlalchemy.ext.asyncio import AsyncConnection

from reliamq.database.autocommit import Executor
from reliamq.outbox.claims.rows import (
    BUCKET_LIMIT,
    LIMIT,
    MAX_BYTES,
    Rows,
    bucket_limit,
    bytes_before,
    exclusion_parameters,
)

__all__ = ["PlainClaims"]

First = Callable[[Rows, Any, Any, bool], Select[Any]]
"""Builds the query for a bucket's first positions from `Rows`, the bucket number, a limit and `has_excluded`."""


class PlainClaims(ABC):
    """The claim queries of the databases on which leasing takes a transaction.

    Args:
        rows: The query fragments of the outbox.
        first: Builds the query for the first positions of one bucket.
    """

    def __init__(self, rows: Rows, first: First) -> None:
        self._rows = rows
        self._first = first
        self._lease = rows.lease(rows.lease_row.bucket.in_(bindparam("buckets", expanding=True)))

    async def prepare(self, *, idle: bool) -> None:  # noqa: B027  # no subclass needs to override these
        """Do nothing, because these queries need no preparation."""

    def reset(self) -> None:  # noqa: B027
        """Do nothing, because these queries always read each bucket from the start."""

    async def plan_settlement(self, connection: AsyncConnection) -> None:  # noqa: B027
        """Do nothing: SQLite uses the index anyway, and the statements have an index hint for MySQL."""

    async def has_sendable_rows(self, connection: Executor, excluded: Sequence[str]) -> bool:
        """Return whether any row can be sent now."""
        query = _any_sendable_row(self._rows, bool(excluded))
        return await connection.scalar(query, exclusion_parameters(excluded)) is not None

    async def lease(
        self, connection: AsyncConnection, relay: str, seconds: float, excluded: Sequence[str], *, take_half: bool
    ) -> Sequence[int]:
        """Lease the free buckets that have sendable rows, and return their numbers.

        Args:
            connection: A connection in a transaction.
            relay: The name of the lease owner.
            seconds: The lease duration.
            excluded: The topics to ignore.
            take_half: Lease only the half that has been free longest, leaving the rest for other relays.
        """
        free = await self.free_buckets(connection, relay, excluded)
        taken = free[: (len(free) + 1) // 2] if take_half else free
        if taken:
            await connection.execute(self._lease, {"buckets": taken, "relay": relay, "seconds": seconds})
        return taken

    async def has_synchronous_standby(self, connection: AsyncConnection) -> bool:
        """Return whether commits wait for a standby. SQLite has none."""
        del connection
        return False

    @abstractmethod
    async def free_buckets(self, connection: AsyncConnection, relay: str, excluded: Sequence[str]) -> Sequence[int]:
        """Lock the free buckets that have sendable rows, and return their numbers, longest free first.

        Buckets that `relay` already holds count as free. Rows of `excluded` topics are ignored.
        """

    async def first_rows(
        self, connection: Executor, buckets: Sequence[int], limit: int, max_bytes: int, excluded: Sequence[str]
    ) -> Sequence[Sequence[Any]]:
        """Return the first sendable rows of the buckets, ordered by position, as values of `Rows.columns`.

        Args:
            connection: The connection to read with.
            buckets: The leased buckets.
            limit: The maximum number of rows across all buckets.
            max_bytes: No further rows are returned once the bodies reach this total size.
            excluded: The topics to ignore.
        """
        # Pad to a power of two with a nonexistent bucket, because each distinct query is slow to compile
        padded = 1 << (len(buckets) - 1).bit_length()
        chosen = {f"bucket_{number}": bucket for number, bucket in zip_longest(range(padded), buckets, fillvalue=-1)}
        parameters = {
            **chosen,
            "bucket_limit": bucket_limit(buckets, limit),
            "limit": limit,
            "max_bytes": max_bytes,
            **exclusion_parameters(excluded),
        }

        query = _first_rows(self._rows, padded, self._first, bool(excluded))
        found: Sequence[Any] = (await connection.execute(query, parameters)).all()
        return found


@cache
def _any_sendable_row(rows: Rows, has_excluded: bool) -> Select[Any]:
    row = rows.row
    return select(row.bucket).where(*rows.sendable(has_excluded)).order_by(row.bucket, row.position).limit(1)


@cache  # building the query costs more than executing it
def _first_rows(rows: Rows, bucket_count: int, first: First, has_excluded: bool) -> Select[Any]:
    """Return the query for the first sendable rows of `bucket_count` buckets."""
    numbers = [bindparam(f"bucket_{number}", type_=Integer) for number in range(bucket_count)]

    # Read each bucket through the index, because a single ORDER BY over all buckets would sort the whole backlog
    per_bucket = [select(first(rows, number, BUCKET_LIMIT, has_excluded).subquery()) for number in numbers]
    union = union_all(*per_bucket).subquery()
    chosen = select(union.c.position).order_by(union.c.position).limit(LIMIT).subquery()

    # Read only the lengths here, or the database would copy the bodies to a temporary table on disk
    row = rows.row
    before = bytes_before(row.body, row.position).label("before")
    sized = select(row.position, before).join(chosen, chosen.c.position == row.position).subquery()
    fits = (sized.c.position == row.position) & (sized.c.before < MAX_BYTES)
    return select(*rows.columns).join(sized, fits).order_by(row.position)
