"""Claims on PostgreSQL: each query is one short statement that uses the index, and reads buckets from their floors."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from typing import Any

from sqlalchemy import ARRAY, Integer, Select, bindparam, func, literal_column, select, true
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine
from sqlalchemy.sql.dml import ReturningUpdate

from reliamq.outbox.claims.plans import NO_OTHER_PLANS, by_index
from reliamq.outbox.claims.rows import (
    COLUMNS,
    LIMIT,
    MAX_BYTES,
    SHARE,
    Rows,
    bytes_before,
    resting_parameters,
    share_of,
)
from reliamq.outbox.claims.watermarks import Floors, floor_of
from reliamq.outbox.standstill import settings_of
from reliamq.outbox.table import BUCKETS

__all__ = ["PostgresqlClaims"]


class PostgresqlClaims:
    """See `reliamq.outbox.claims.Claims`."""

    def __init__(self, engine: AsyncEngine, rows: Rows) -> None:
        self._rows, self._floors = rows, Floors(engine, rows)
        self._has_standby = True

    async def prepare(self, *, idle: bool) -> None:
        """See `reliamq.outbox.claims.Claims.prepare`."""
        await self._floors.look(idle=idle)

    def forget(self) -> None:
        """See `reliamq.outbox.claims.Claims.forget`."""
        self._floors.forget()

    async def plan_settlement(self, connection: AsyncConnection) -> None:
        """See `reliamq.outbox.claims.Claims.plan_settlement`."""
        # PostgreSQL keeps a plan that it made for a small table, even after the table has grown
        await connection.execute(_FOR_A_SETTLEMENT)

    async def anything(self, connection: AsyncConnection, resting: Sequence[str]) -> bool:
        """See `reliamq.outbox.claims.Claims.anything`."""
        await by_index(connection)
        parameters = {"floors": self._floors.positions, **resting_parameters(resting)}
        return await connection.scalar(_anything(self._rows, bool(resting)), parameters) is not None

    async def lease(
        self, connection: AsyncConnection, relay: str, seconds: float, resting: Sequence[str], *, shares: bool
    ) -> Sequence[int]:
        """See `reliamq.outbox.claims.Claims.lease`."""
        self._has_standby = (await connection.execute(_FOR_A_LEASE)).one().has_standby
        parameters = {"relay": relay, "seconds": seconds, "floors": self._floors.positions}
        statement = _lease(self._rows, bool(resting), shares)
        return (await connection.scalars(statement, {**parameters, **resting_parameters(resting)})).all()

    async def first_rows(
        self, connection: AsyncConnection, buckets: Sequence[int], limit: int, max_bytes: int, resting: Sequence[str]
    ) -> Sequence[Sequence[Any]]:
        """See `reliamq.outbox.claims.Claims.first_rows`."""
        await by_index(connection)
        parameters = {"buckets": buckets, "floors": self._floors.positions, "share": share_of(buckets, limit)}
        most = {"limit": limit, "max_bytes": max_bytes, **resting_parameters(resting)}
        question = _first_rows(self._rows, bool(resting))
        found: Sequence[Any] = (await connection.execute(question, {**parameters, **most})).all()
        if found:
            self._floors.claimed(found[-1].position)
        return found

    async def has_synchronous_standby(self, connection: AsyncConnection) -> bool:
        """See `reliamq.outbox.claims.Claims.has_synchronous_standby`."""
        del connection  # the lease has asked already, which saves a round trip
        return self._has_standby


def _first(rows: Rows, bucket: Any, some_rest: bool) -> Select[Any]:
    """Return a query for the positions of a bucket's rows to send.  some_rest: True leaves out resting topics."""
    # The condition is written so that only the index of rows in retry fits, and OFFSET keeps PostgreSQL from making it
    # a join
    not_parked = func.coalesce(rows.earlier.parked_at, 0) == 0
    held_back = rows.waiting_for_retry(rows.row.bucket, not_parked).offset(0).exists()
    from_floor = rows.row.position >= floor_of(bucket)
    return rows.first_positions(bucket, from_floor, *rows.due, *rows.awake(some_rest), ~held_back)


@cache
def _anything(rows: Rows, some_rest: bool) -> Select[Any]:
    """Return a query that finds one row to send, if there is any.  some_rest: True leaves out resting topics."""
    bucket = func.generate_series(0, BUCKETS - 1).table_valued("number", name="bucket").render_derived()
    first = _first(rows, bucket.c.number, some_rest).limit(1).lateral("first")
    return select(first.c.position).select_from(bucket.join(first, true())).limit(1)


@cache
def _first_rows(rows: Rows, some_rest: bool) -> Select[Any]:
    """Return the query for the first rows to send in some buckets.  some_rest: True leaves out resting topics."""
    buckets = func.unnest(bindparam("buckets", type_=ARRAY(Integer)))
    bucket = buckets.table_valued("number", name="bucket").render_derived()
    first = _first(rows, bucket.c.number, some_rest).limit(SHARE).lateral("first")
    positions = select(first.c.position).select_from(bucket.join(first, true()))
    chosen = positions.order_by(first.c.position).limit(LIMIT).subquery("chosen")
    # OFFSET makes PostgreSQL read the rows one by one.  By the statistics of an empty table it would read removed rows
    # too
    one = select(*rows.columns).where(rows.row.position == chosen.c.position).offset(0).lateral("one")
    # PostgreSQL keeps large bodies apart from their rows, and does not read them for their length
    before = bytes_before(one.c.body, one.c.position)
    found = select(one, before.label("before")).select_from(chosen.join(one, true())).subquery()
    wanted = [found.c[name] for name in COLUMNS]
    return select(*wanted).where(found.c.before < MAX_BYTES).order_by(found.c.position)


@cache
def _lease(rows: Rows, some_rest: bool, shares: bool) -> ReturningUpdate[int]:
    """Return the statement that leases the free buckets with rows to send, and returns their numbers.

    some_rest: True leaves out rows of resting topics.  shares: True takes only half of the buckets.
    """
    has_rows = _first(rows, rows.lease_of.bucket, some_rest).limit(1).scalar_subquery().is_not(None)
    free = rows.free_buckets(has_rows).add_columns(rows.idle_since.label("since")).cte("free")
    half = select((func.count() + 1) // 2).select_from(free).scalar_subquery()
    chosen = select(free.c.bucket).order_by(free.c.since).limit(half if shares else BUCKETS)
    return rows.lease(rows.lease_of.bucket.in_(chosen)).returning(rows.lease_of.bucket)


# A claim need not survive a crash of the database, because a lost one is only a lease that ended early
_FOR_A_LEASE = settings_of(**NO_OTHER_PLANS, synchronous_commit="off").add_columns(
    literal_column("current_setting('synchronous_standby_names') <> ''").label("has_standby")
)
_FOR_A_SETTLEMENT = settings_of(jit="off", enable_seqscan="off")
