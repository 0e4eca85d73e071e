"""Reads the positions that show whether an outbox's sequence has gone back. On PostgreSQL, that is one statement."""

from __future__ import annotations

from functools import cache
from typing import Any, NamedTuple

from sqlalchemy import BigInteger, ColumnElement, Select, Table, bindparam, false, func, literal, null, select
from sqlalchemy.ext.asyncio import AsyncConnection

from reliamq.database.autocommit import Executor
from reliamq.outbox.sequence.dialects import last_value_on_postgresql, read_counter
from reliamq.outbox.table import OutboxTables

__all__ = ["SequenceState", "read_state"]

SAMPLE_ROWS = 100
"""A sequence that has gone back and caught up again has reused the highest kept positions. This many are compared."""
MAX_POSITION = 2**63 - 1


class SequenceState(NamedTuple):
    """The positions in one snapshot, and the sequence after it.

    Attributes:
        highest_unsent: The highest position in the outbox, or 0.
        highest_kept: The highest position of a sent row, or 0.
        has_collision: Whether a pending row has the position of a sent row.
        has_claimed_row: Whether the outbox still has a row at the claimed position.
        last_value: The last position that the sequence has assigned, or None if the server does not show it.
    """

    highest_unsent: int
    highest_kept: int
    has_collision: bool
    has_claimed_row: bool
    last_value: int | None

    def highest(self, watermark: int) -> int:
        """Return the highest position that is known to have been assigned."""
        return max(self.highest_unsent, self.highest_kept, watermark)

    def has_gone_back(self, watermark: int) -> bool:
        return self.has_collision or (self.last_value is not None and self.last_value < self.highest(watermark))


async def read_state(
    connection: Executor, tables: OutboxTables, *, keeps: bool, claimed: int = 0, compared: range | None = None
) -> SequenceState:
    """Read the state of an outbox.

    Args:
        connection: The connection.
        tables: The outbox.
        keeps: Whether the table of sent rows is in use.
        claimed: The position for `has_claimed_row`.
        compared: The positions at which to look for a collision, instead of the highest kept ones.
    """
    parameters = {
        "claimed": claimed,
        "last_compared": MAX_POSITION if compared is None else compared[-1],
        "compared_rows": SAMPLE_ROWS if compared is None else len(compared),
    }

    if isinstance(connection, AsyncConnection) and connection.dialect.name != "postgresql":
        state = SequenceState._make((await connection.execute(_query(tables, keeps, False), parameters)).one())
        return state._replace(last_value=await read_counter(connection, tables.message))
    return SequenceState._make((await connection.execute(_query(tables, keeps, True), parameters)).one())


@cache
def _query(tables: OutboxTables, keeps: bool, is_postgresql: bool) -> Select[Any]:
    outbox = tables.message
    columns = [
        _highest_position(outbox),
        _highest_position(tables.sent) if keeps else literal(0),
        _has_collision(tables) if keeps else false(),
        select(outbox.c.position).filter_by(position=bindparam("claimed", type_=BigInteger)).exists(),
        last_value_on_postgresql(outbox) if is_postgresql else null(),
    ]
    return select(*columns)


def _highest_position(table: Table) -> ColumnElement[Any]:
    return func.coalesce(select(table.c.position).order_by(table.c.position.desc()).limit(1).scalar_subquery(), 0)


def _has_collision(tables: OutboxTables) -> ColumnElement[bool]:
    position = tables.sent.c.position
    candidates = select(position).where(position <= bindparam("last_compared", type_=BigInteger))
    kept = candidates.order_by(position.desc()).limit(bindparam("compared_rows", type_=BigInteger)).subquery()

    # As a condition, `parked_at IS NULL` would let the planner choose the index of pending rows
    row = tables.message.c
    parked_at = select(func.coalesce(row.parked_at, 0)).where(row.position == kept.c.position).scalar_subquery()
    return select(kept).where(parked_at == 0).exists()
