"""The usual settlement as one PostgreSQL statement: it removes the confirmed rows and releases the relay's leases."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from functools import cache
from typing import NamedTuple

from sqlalchemy import (
    ARRAY,
    BigInteger,
    ColumnElement,
    Executable,
    Integer,
    String,
    Update,
    any_,
    bindparam,
    false,
    func,
    select,
    update,
)

from reliamq.database import now_seconds
from reliamq.database.autocommit import AutocommitConnection
from reliamq.outbox.claims.lease_versions import current_address, is_at
from reliamq.outbox.sent import move_on_postgresql
from reliamq.outbox.table import OutboxTables
from reliamq.spi import OutboxRow

__all__ = ["release_leases", "settle_unchanged"]


class SettlementResult(NamedTuple):
    """The result of `settle_unchanged`.

    Attributes:
        is_done: False if nothing was done, because a takeover, a failover or a replay requires checking each row.
        may_have_later_rows: False if the outbox had no row after the confirmed ones.
    """

    is_done: bool
    may_have_later_rows: bool = True


@cache
def release_leases(tables: OutboxTables) -> Update:
    """Return the statement that releases all leases of the relay in the bind parameter `relay`."""
    lease = tables.lease
    return update(lease).where(lease.c.owner == bindparam("relay")).values(owner=None, until=now_seconds())


@cache
def _release_buckets(tables: OutboxTables) -> Update:
    """Like `release_leases`, but read only the leases in the bind parameter `buckets`."""
    buckets = func.unnest(bindparam("buckets", type_=ARRAY(Integer)))
    bucket = buckets.table_valued("number", name="bucket").render_derived()
    return release_leases(tables).where(is_at(select(current_address(tables, bucket.c.number)).select_from(bucket)))


async def settle_unchanged(
    connection: AutocommitConnection,
    tables: OutboxTables,
    relay: str,
    buckets: Collection[int],
    confirmed: Sequence[OutboxRow],
    *,
    keeps: bool,
) -> SettlementResult:
    """Settle a batch without rejections, unless its rows have changed since the claim.

    Args:
        connection: The connection.
        tables: The outbox.
        relay: The name of the lease owner.
        buckets: The buckets that it has leased.
        confirmed: The rows that the broker has confirmed.
        keeps: Whether to move the rows to the table of sent rows, instead of deleting them.
    """
    leases = {"relay": relay, "buckets": list(buckets)}
    if not confirmed:
        await connection.execute(_release_buckets(tables), leases)
        return SettlementResult(is_done=True)

    in_order = sorted(confirmed, key=lambda row: row.position)
    first = in_order[0]
    last = in_order[-1]
    if any(row.replays != first.replays for row in in_order):
        return SettlementResult(is_done=False)

    parameters = {
        **leases,
        "positions": [row.position for row in in_order],
        "first_position": first.position,
        "first_id": first.message.id,
        "last_position": last.position,
        "last_id": last.message.id,
        "replays": first.replays,
    }
    is_done, has_later_rows = (await connection.execute(_settlement(tables, keeps), parameters)).one()
    return SettlementResult(bool(is_done), has_later_rows)


@cache
def _settlement(tables: OutboxTables, keeps: bool) -> Executable:
    outbox = tables.message

    # `without_reused_positions` explains why the first and the last row are enough
    condition = _is_unchanged(tables, "first") & _is_unchanged(tables, "last")
    if keeps:
        condition &= _was_not_replayed(tables)
    verdict = select(condition.label("unchanged")).cte("verdict")
    unchanged = select(verdict.c.unchanged).scalar_subquery()

    chosen = unchanged & (outbox.c.position == any_(bindparam("positions", type_=ARRAY(BigInteger))))
    removal = move_on_postgresql(tables, chosen) if keeps else outbox.delete().where(chosen)
    release = _release_buckets(tables).where(unchanged)

    # PostgreSQL runs CTEs that nothing reads in reverse order. The rows come first, as in a settlement transaction,
    # because the opposite lock order could deadlock with one
    result = select(verdict.c.unchanged, _has_later_rows(tables))
    return result.add_cte(release.cte("released"), removal.cte("removed"))


def _has_later_rows(tables: OutboxTables) -> ColumnElement[bool]:
    position = tables.message.alias("later").c.position
    later = select(position).where(position > bindparam("last_position", type_=BigInteger))
    return later.order_by(position).limit(1).scalar_subquery().is_not(None)  # the order selects the primary key


def _is_unchanged(tables: OutboxTables, end: str) -> ColumnElement[bool]:
    row = tables.message.alias(f"{end}_row").c
    stored = select(row.message_id).where(row.position == bindparam(f"{end}_position", type_=BigInteger))
    return stored.scalar_subquery() == bindparam(f"{end}_id", type_=String)


def _was_not_replayed(tables: OutboxTables) -> ColumnElement[bool]:
    """Return the condition that no replay has followed the claim. It blocks replays like `SentRows.block_replays`."""
    # The locking clause locks no row, but it takes the table's ROW SHARE lock, and does so before the statement takes
    # its snapshot. So the statement waits for a running replay, and then sees its number
    number = select(tables.replay.c.number)
    lock = number.where(false()).with_for_update(read=True)
    return ~lock.exists() & (number.scalar_subquery() == bindparam("replays", type_=BigInteger))
