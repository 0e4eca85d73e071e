"""Claim queries for PostgreSQL: short statements that use the index and read each bucket from its low watermark."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from functools import cache, lru_cache
from typing import Any

from sqlalchemy import (
    ARRAY,
    CTE,
    Executable,
    Integer,
    Select,
    String,
    all_,
    any_,
    bindparam,
    func,
    literal_column,
    select,
    true,
    union_all,
    update,
)
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine
from sqlalchemy.sql.dml import ReturningUpdate

from reliamq.database import now_seconds
from reliamq.database.autocommit import Autocommit, AutocommitConnection, Executor
from reliamq.database.safeguards.replication import SHOW_WARNINGS, touched
from reliamq.database.transaction_settings import set_local
from reliamq.outbox.claims.lease_versions import ADDRESS, current_address, is_at
from reliamq.outbox.claims.other_topics import KNOWN_POSITIONS
from reliamq.outbox.claims.rows import (
    BUCKET_LIMIT,
    COLUMNS,
    LIMIT,
    MAX_BYTES,
    Rows,
    bucket_limit,
    bytes_before,
    exclusion_parameters,
)
from reliamq.outbox.claims.watermarks import LowWatermarks, first_pending, watermark_of
from reliamq.outbox.table import BUCKETS

__all__ = ["Lease", "PostgresqlClaims"]

TOPIC_COLUMN = COLUMNS.index("topic")
MAX_INLINE_BYTES = 4096
"""The limit for the body, the headers and the key of a row that comes with its lease. That result must be small."""
LEASED_BUCKETS = bindparam("buckets", type_=ARRAY(Integer))


@dataclass(frozen=True, slots=True)
class Lease:
    """The result of an attempt to lease buckets.

    Attributes:
        buckets: The numbers of the leased buckets.
        has_left_buckets: Whether other buckets have sendable rows too.
        competitors: The other relays that have leased such buckets.
        lacks_rows: Whether the lease table lacks the row of a bucket that has sendable rows.
        has_standby: Whether commits wait for a standby.
        server_started_at: Identifies the server.
        only_row: The result of `PostgresqlClaims.first_rows` if that is one small row. Otherwise, it is empty.
    """

    buckets: Sequence[int]
    has_left_buckets: bool
    competitors: Sequence[str]
    lacks_rows: bool
    has_standby: bool
    server_started_at: datetime
    only_row: Sequence[Sequence[Any]]


class PostgresqlClaims:
    """The claim queries of PostgreSQL, on which leasing takes one statement.

    Attributes:
        autocommit: Provides the connections for the queries, which depend on its planner settings.
    """

    def __init__(self, engine: AsyncEngine, rows: Rows) -> None:
        self.autocommit = Autocommit(engine)
        self._rows = rows
        self._watermarks = LowWatermarks(self.autocommit, rows)

    async def prepare(self, *, idle: bool) -> None:
        """Determine where the next claim starts reading each bucket. `idle` means that the last claim was empty."""
        await self._watermarks.refresh(idle=idle)

    def reset(self) -> None:
        """Make the next claim read each bucket from the start. Call this after a requeue or a replay."""
        self._watermarks.reset()

    async def plan_settlement(self, connection: AsyncConnection) -> None:
        """Make the planner use indexes instead of table scans until the transaction ends."""
        # PostgreSQL keeps a plan that it cached for a small table, even after the table has grown
        await connection.execute(_SETTLEMENT_SETTINGS)

    async def has_sendable_rows(self, connection: Executor, excluded: Sequence[str]) -> bool:
        """Return whether any row can be sent now."""
        parameters = {"watermarks": self._watermarks.positions, **exclusion_parameters(excluded)}
        position = await connection.scalar(_any_sendable_row(self._rows, bool(excluded)), parameters)
        if position is not None:  # the watermarks must also advance if other relays get all rows
            self._watermarks.record_claim(position, 0)
        return position is not None

    async def peek(self, other: Select[Any]) -> tuple[bool, Any]:
        """Return whether any row is pending, and the value of another query, from one statement."""
        async with self.autocommit.connect() as connection:
            found = await connection.execute(_peek(self._rows, other), {"watermarks": self._watermarks.positions})
        has_rows, value = found.one()
        return has_rows, value

    async def lease(
        self,
        connection: AutocommitConnection,
        relay: str,
        seconds: float,
        excluded: Sequence[str],
        extra: Select[Any] | None,
        *,
        take_half: bool,
    ) -> Lease:
        """Lease the free buckets that have sendable rows, and commit. See `PlainClaims.lease` and `first_rows`."""
        watermarks = self._watermarks.positions
        parameters = {"relay": relay, "seconds": seconds, "watermarks": watermarks}
        statement = _lease(self._rows, bool(excluded), take_half, extra)
        found = (await connection.execute(statement, {**parameters, **exclusion_parameters(excluded)})).one()
        buckets, has_left_buckets, competitors, lacks_rows, has_standby, server_started_at, _, *row = found
        self._watermarks.record_server(server_started_at)

        # After a reset of the watermarks, there may be earlier rows
        only_row = [row] if row[0] is not None and self._watermarks.positions is watermarks else []
        if only_row:
            self._watermarks.record_claim(row[0], 1)
        return Lease(
            buckets or (), has_left_buckets, competitors or (), lacks_rows, has_standby, server_started_at, only_row
        )

    async def first_rows(
        self,
        connection: Executor,
        buckets: Sequence[int],
        limit: int,
        max_bytes: int,
        excluded: Sequence[str],
        extra: Select[Any] | None = None,
    ) -> Sequence[Sequence[Any]]:
        """Like `PlainClaims.first_rows`. The columns of `extra`, a cached query, follow in each row."""
        other_topics = self._watermarks.other_topics
        parameters = {
            "buckets": buckets,
            "watermarks": self._watermarks.positions,
            "bucket_limit": bucket_limit(buckets, limit),
            "limit": limit,
            "max_bytes": max_bytes,
            **exclusion_parameters(excluded),
        }

        if other_topics.positions:
            parameters |= {"known_positions": other_topics.positions, "early_limit": limit // 2}

        query = _first_rows(self._rows, bool(excluded), bool(other_topics.positions), extra)
        found: Sequence[Any] = (await connection.execute(query, parameters)).all()
        if found:
            self._watermarks.record_claim(found[-1][0], len(found))
        if len(found) == limit:
            other_topics.record_full_claim([values[TOPIC_COLUMN] for values in found])
        return found

    async def confirm_replication(self, connection: AutocommitConnection, lease: Lease) -> None:
        """Commit a write, which waits until the standby has the rows that were read since `lease` was taken.

        Raises:
            ConnectionError: The wait was cancelled, or it proves nothing about these rows.
        """
        # A pooler keeps the client's connection open across a failover, and the new server may lack the rows
        if await connection.scalar(_touch(self._rows), {"touched": lease.buckets[0]}) != lease.server_started_at:
            raise ConnectionError("the server or its lease table changed during a claim; the rows are claimed again")


def _sendable(rows: Rows, has_excluded: bool) -> Sequence[Any]:
    """Return the conditions for rows that may be sent now."""
    # These forms of the conditions match only the index of rows in retry, and OFFSET stops PostgreSQL from turning the
    # subquery into a join
    not_parked = func.coalesce(rows.earlier.parked_at, 0) == 0
    same_topic = rows.earlier.topic.concat("") == rows.row.topic
    blocked = rows.waiting_for_retry(rows.row.bucket, not_parked, same_topic).offset(0).exists()
    # The condition is expensive, because the database reads every row of these topics
    not_excluded = [rows.row.topic != all_(bindparam("excluded_topics", type_=ARRAY(String)))] if has_excluded else []
    return (*rows.due, *not_excluded, ~blocked)


def _first(rows: Rows, bucket: Any, has_excluded: bool) -> Select[Any]:
    """Return a query for the positions of a bucket's sendable rows."""
    return rows.first_positions(bucket, rows.row.position >= watermark_of(bucket), *_sendable(rows, has_excluded))


@cache
def _any_sendable_row(rows: Rows, has_excluded: bool) -> Select[Any]:
    bucket = func.generate_series(0, BUCKETS - 1).table_valued("number", name="bucket").render_derived()
    first = _first(rows, bucket.c.number, has_excluded).limit(1).lateral("first")
    return select(first.c.position).select_from(bucket.join(first, true())).limit(1)


@lru_cache(maxsize=16)
def _peek(rows: Rows, other: Select[Any]) -> Executable:
    return select(first_pending(rows).exists(), other.scalar_subquery())


@cache
def _first_rows(rows: Rows, has_excluded: bool, has_early: bool, extra: Select[Any] | None) -> Select[Any]:
    """Return the query for the first sendable rows of several buckets. With `has_early`, other topics go first."""
    bucket = func.unnest(LEASED_BUCKETS).table_valued("number", name="bucket").render_derived()
    first = _first(rows, bucket.c.number, has_excluded).limit(BUCKET_LIMIT).lateral("first")
    positions = select(first.c.position).select_from(bucket.join(first, true()))
    oldest = positions.order_by(first.c.position).limit(LIMIT)
    chosen = (_with_early_rows(rows, has_excluded, oldest) if has_early else oldest).subquery("chosen")

    # OFFSET makes PostgreSQL fetch the rows individually. With the statistics of an empty table, it would otherwise
    # scan dead rows too
    row = select(*rows.columns).where(rows.row.position == chosen.c.position).offset(0).lateral("one")

    # PostgreSQL stores large bodies out of line (TOAST), and knows their length without reading them
    before = bytes_before(row.c.body, row.c.position)
    found = select(row, before.label("before")).select_from(chosen.join(row, true())).subquery()
    wanted = [*(found.c[name] for name in COLUMNS), *(() if extra is None else extra.selected_columns)]
    return select(*wanted).where(found.c.before < MAX_BYTES).order_by(found.c.position)


def _with_early_rows(rows: Rows, has_excluded: bool, oldest: Select[Any]) -> Select[Any]:
    """Return a query for the positions of a claim, in which known rows of other topics replace the last of `oldest`."""
    row = rows.row
    is_known = row.position == any_(KNOWN_POSITIONS), row.bucket == any_(LEASED_BUCKETS)
    known = select(row.position).where(*is_known, *_sendable(rows, has_excluded)).order_by(row.position)
    early = known.limit(bindparam("early_limit", type_=Integer)).add_columns(literal_column("0", Integer).label("rank"))

    # Each part has the first rows of its keys, and so has any start of their union in this order
    both = union_all(early, oldest.add_columns(literal_column("1", Integer))).subquery("ranked")
    positions = select(both.c.position).group_by(both.c.position)
    return positions.order_by(func.min(both.c.rank), both.c.position).limit(LIMIT)


@cache
def _lease(rows: Rows, has_excluded: bool, take_half: bool, extra: Select[Any] | None) -> Executable:
    """Return the statement that leases the free buckets with sendable rows, and returns the values of a `Lease`."""
    bucket = func.generate_series(0, BUCKETS - 1).table_valued("number", name="bucket").render_derived()
    has_rows = _first(rows, bucket.c.number, has_excluded).limit(1).scalar_subquery().is_not(None)
    address = current_address(rows.tables, bucket.c.number).label("address")
    wanted = select(address).select_from(bucket).where(has_rows).cte("wanted")

    free_buckets = rows.free_buckets(is_at(select(wanted.c.address)))
    free = free_buckets.add_columns(ADDRESS.label("address"), rows.idle_since.label("since")).cte("free")
    half = select((func.count() + 1) // 2).select_from(free).scalar_subquery()
    chosen = select(free.c.address).order_by(free.c.since).limit(half if take_half else BUCKETS)
    leased = rows.lease(is_at(chosen)).returning(rows.lease_row.bucket).cte("leased")

    lease_row = rows.lease_row
    is_taken = lease_row.owner != bindparam("relay", type_=String), lease_row.until > now_seconds()
    competitors = select(func.array_agg(lease_row.owner)).where(is_at(select(wanted.c.address)), *is_taken)

    summary = select(
        func.array_agg(leased.c.bucket).label("buckets"),
        (func.count(leased.c.bucket) < select(func.count()).select_from(wanted).scalar_subquery()).label("has_left"),
        competitors.scalar_subquery().label("competitors"),
        select(wanted).where(wanted.c.address.is_(None)).exists().label("lacks_rows"),
        literal_column("current_setting('synchronous_standby_names') <> ''").label("has_standby"),
        func.pg_postmaster_start_time().label("server_started_at"),
        # A lease need not survive a database crash, because losing it only ends it early
        literal_column("set_config('synchronous_commit', 'off', true)").label("synchronous_commit"),
    ).subquery("summary")

    row = _only_row(rows, has_excluded, leased).subquery("only_row")
    extra_columns = () if extra is None else extra.selected_columns
    return select(summary, row, *extra_columns).select_from(summary.outerjoin(row, true()))


def _only_row(rows: Rows, has_excluded: bool, leased: CTE) -> Select[Any]:
    """Return a query for the sendable row of the leased buckets, if there is only one and it is small.

    Its snapshot precedes the lease. But a lease is updated by its address, so it has not changed since the snapshot,
    which therefore lacks the rows that the previous owner has settled.
    """
    first = _first(rows, leased.c.bucket, has_excluded).limit(2).lateral("first")
    found = select(first.c.position).select_from(leased.join(first, true())).limit(2).subquery("found")
    position = select(func.min(found.c.position)).having(func.count() == 1).scalar_subquery()

    row = rows.row
    is_small = func.greatest(*map(func.octet_length, (row.body, row.headers, row.key))) <= MAX_INLINE_BYTES
    return select(*rows.columns).where(row.position == position, is_small).offset(0)


@cache
def _touch(rows: Rows) -> ReturningUpdate[Any]:
    """Return a statement that writes to the lease of the bucket `touched`, and returns the server's start time."""
    lease_row = rows.lease_row
    address = current_address(rows.tables, bindparam("touched", type_=Integer))
    change = update(rows.tables.lease).where(is_at(select(address)))
    return change.values(until=touched(lease_row.until) + SHOW_WARNINGS).returning(func.pg_postmaster_start_time())


_SETTLEMENT_SETTINGS = set_local(jit="off", enable_seqscan="off")
