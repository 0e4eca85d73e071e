"""Finds and removes rows of the outbox by their positions, always through the primary key."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from sqlalchemy import BigInteger, ColumnElement, Delete, Select, Table, any_, bindparam, select
from sqlalchemy.dialects.postgresql import ARRAY
from sqlalchemy.ext.asyncio import AsyncConnection
from sqlalchemy.ext.compiler import compiles

from reliamq.database import MYSQL
from reliamq.spi import OutboxRow

__all__ = ["CHUNK", "Removal", "by_position", "still_there", "these"]

CHUNK = 400  # values in one IN list: below every database's limit
# For a list of positions, MySQL and MariaDB often read a small table whole.  A DELETE would then wait for every row
# that an open transaction has just added
BY_PRIMARY_KEY = "FORCE INDEX (PRIMARY)"


def these(connection: AsyncConnection, table: Table, positions: Iterable[int]) -> Iterator[ColumnElement[bool]]:
    """Yield SQL conditions that find the rows at these positions.  Use each condition in a statement of its own."""
    wanted = sorted(positions)
    if wanted and connection.dialect.name == "postgresql":  # one parameter: drivers are slow to parse hundreds
        yield table.c.position == any_(bindparam("positions", wanted, ARRAY(BigInteger)))
        return
    for start in range(0, len(wanted), CHUNK):
        yield table.c.position.in_(wanted[start : start + CHUNK])


def by_position(rows: Select[Any], table: Table) -> Select[Any]:
    """Return the query with a hint for MySQL and MariaDB to find its rows by the primary key."""
    for dialect in MYSQL:
        rows = rows.with_hint(table, BY_PRIMARY_KEY, dialect)
    return rows


async def still_there(connection: AsyncConnection, table: Table, claimed: Sequence[OutboxRow]) -> Sequence[OutboxRow]:
    """Return the claimed rows except those whose positions other messages have now.  Returned rows may be gone."""
    # A standby database that takes over without the newest commits gives the positions of the lost rows to other
    # messages, which a late confirmation must not remove
    in_order = sorted(claimed, key=lambda one: one.position)
    # Positions only grow, so if the last row is unchanged, all are.  To read only that one saves half the time.  The
    # first is read too: a program that adds a lost message again, with its old id, may happen to get the old position
    ends = in_order[:1] + in_order[1:][-1:]
    return claimed if await _same(connection, table, ends) == ends else await _same(connection, table, claimed)


async def _same(connection: AsyncConnection, table: Table, claimed: Sequence[OutboxRow]) -> Sequence[OutboxRow]:
    there, rows = set[tuple[Any, ...]](), select(table.c.position, table.c.message_id)
    for chosen in these(connection, table, [one.position for one in claimed]):
        found = await connection.execute(by_position(rows, table).where(chosen))
        there |= {tuple(one) for one in found}
    return [one for one in claimed if (one.position, one.message.id) in there]


class Removal(Delete):
    """A DELETE statement that finds its rows by their positions."""

    inherit_cache = True


@compiles(Removal, "mysql")
@compiles(Removal, "mariadb")
def _of_several_tables(removal: Removal, compiler: Any, **options: Any) -> str:
    name = compiler.preparer.format_table(removal.table)  # only a DELETE for several tables takes an index hint
    plain: str = compiler.visit_delete(removal, **options)
    return plain.replace("DELETE", f"DELETE {name}", 1).replace(" WHERE", f" {BY_PRIMARY_KEY} WHERE", 1)
