"""Selects and deletes outbox rows by position, always through the primary key."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from functools import cache
from typing import Any

from sqlalchemy import BigInteger, ColumnElement, Delete, Select, Table, any_, bindparam, select
from sqlalchemy.dialects.postgresql import ARRAY
from sqlalchemy.ext.asyncio import AsyncConnection
from sqlalchemy.ext.compiler import compiles

from reliamq.database import MYSQL
from reliamq.spi import OutboxRow

__all__ = ["CHUNK", "Removal", "by_position", "position_filters", "remove", "without_reused_positions"]

CHUNK = 400  # values per IN list, which is below every database's limit
# For a list of positions, MySQL and MariaDB often scan a small table. A DELETE would then wait for every row that an
# open transaction has just inserted
BY_PRIMARY_KEY = "FORCE INDEX (PRIMARY)"
MYSQL_WITH_INDEX_HINT = (8, 0, 20)


def position_filters(
    connection: AsyncConnection, table: Table, positions: Iterable[int]
) -> Iterator[ColumnElement[bool]]:
    """Yield conditions that together match the rows at these positions. Use each in a separate statement."""
    return (_among(table, connection.dialect.name, chunk) for chunk in _chunks(connection, positions))


def _chunks(connection: AsyncConnection, positions: Iterable[int]) -> Iterator[list[int]]:
    """Split positions into sorted chunks that each fit into one statement."""
    wanted = sorted(positions)
    step = max(1, len(wanted)) if connection.dialect.name == "postgresql" else CHUNK
    return (wanted[start : start + step] for start in range(0, len(wanted), step))


def _among(table: Table, dialect: str, positions: Sequence[int] = ()) -> ColumnElement[bool]:
    """Return the condition that a row is at one of the positions. The bind parameter `positions` overrides them."""
    if dialect == "postgresql":  # a single array parameter, because drivers are slow to parse hundreds
        return table.c.position == any_(bindparam("positions", positions, ARRAY(BigInteger)))
    return table.c.position.in_(bindparam("positions", positions, expanding=True))


async def remove(connection: AsyncConnection, table: Table, positions: Iterable[int]) -> None:
    """Delete the rows at these positions."""
    for chunk in _chunks(connection, positions):
        await connection.execute(_removal(table, connection.dialect.name), {"positions": chunk})


@cache  # for a few rows, building the statement costs more than executing it
def _removal(table: Table, dialect: str) -> Delete:
    return Removal(table).where(_among(table, dialect))


@cache
def _ids(table: Table, dialect: str) -> Select[Any]:
    return by_position(select(table.c.position, table.c.message_id), table).where(_among(table, dialect))


def by_position(rows: Select[Any], table: Table) -> Select[Any]:
    """Add a hint that makes MySQL and MariaDB use the primary key."""
    for dialect in MYSQL:
        rows = rows.with_hint(table, BY_PRIMARY_KEY, dialect)
    return rows


async def without_reused_positions(
    connection: AsyncConnection, table: Table, claimed: Sequence[OutboxRow]
) -> Sequence[OutboxRow]:
    """Return the claimed rows, except rows whose position now holds another message. Returned rows may be deleted."""
    # A standby that is promoted without the latest commits reassigns the positions of the lost rows. A late
    # confirmation must not delete the new messages
    in_order = sorted(claimed, key=lambda row: row.position)

    # Positions only grow, so if the last row is unchanged, all are, and checking only that row halves the time. The
    # first row is checked too, because a lost message that is added again with its old id may get its old position
    ends = in_order[:1] + in_order[1:][-1:]
    if await _unchanged(connection, table, ends) == ends:
        return claimed
    return await _unchanged(connection, table, claimed)


async def _unchanged(connection: AsyncConnection, table: Table, claimed: Sequence[OutboxRow]) -> Sequence[OutboxRow]:
    stored = set[tuple[Any, ...]]()
    for chunk in _chunks(connection, [row.position for row in claimed]):
        found = await connection.execute(_ids(table, connection.dialect.name), {"positions": chunk})
        stored |= {tuple(row) for row in found}
    return [row for row in claimed if (row.position, row.message.id) in stored]


class Removal(Delete):
    """A DELETE that is forced to use the primary key on MySQL and MariaDB."""

    inherit_cache = True
    table: Table


@compiles(Removal, "mysql")
@compiles(Removal, "mariadb")
def _compile_for_mysql(removal: Removal, compiler: Any, **options: Any) -> str:
    plain: str = compiler.visit_delete(removal, **options)
    if not compiler.dialect.is_mariadb and (compiler.dialect.server_version_info or ()) >= MYSQL_WITH_INDEX_HINT:
        # With the multiple-table syntax, MySQL may satisfy the hint by scanning the whole primary key
        return plain.replace("DELETE", f"DELETE /*+ INDEX({compiler.preparer.quote(removal.table.name)} PRIMARY) */", 1)

    name = compiler.preparer.format_table(removal.table)  # only the multiple-table syntax accepts FORCE INDEX
    # If the statement reads no column outside the primary key, a full scan of that key satisfies the hint
    where = f" {BY_PRIMARY_KEY} WHERE length({name}.message_id) >= 0 AND"
    return plain.replace("DELETE", f"DELETE {name}", 1).replace(" WHERE", where, 1)
