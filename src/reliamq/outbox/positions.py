"""Finds and removes rows of the outbox by their positions, always through the primary key."""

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

__all__ = ["CHUNK", "Removal", "by_position", "remove", "still_there", "these"]

CHUNK = 400  # values in one IN list: below every database's limit
# For a list of positions, MySQL and MariaDB often read a small table whole.  A DELETE would then wait for every row
# that an open transaction has just added
BY_PRIMARY_KEY = "FORCE INDEX (PRIMARY)"


def these(connection: AsyncConnection, table: Table, positions: Iterable[int]) -> Iterator[ColumnElement[bool]]:
    """Yield SQL conditions that find the rows at these positions.  Use each condition in a statement of its own."""
    return (_among(table, connection.dialect.name, part) for part in _parts(connection, positions))


def _parts(connection: AsyncConnection, positions: Iterable[int]) -> Iterator[list[int]]:
    """Yield as many positions at a time as one statement takes."""
    wanted = sorted(positions)
    step = max(1, len(wanted)) if connection.dialect.name == "postgresql" else CHUNK
    return (wanted[start : start + step] for start in range(0, len(wanted), step))


def _among(table: Table, dialect: str, positions: Sequence[int] = ()) -> ColumnElement[bool]:
    """Return the condition that a row is at one of the positions, which the parameter `positions` can replace."""
    if dialect == "postgresql":  # one parameter: drivers are slow to parse hundreds
        return table.c.position == any_(bindparam("positions", positions, ARRAY(BigInteger)))
    return table.c.position.in_(bindparam("positions", positions, expanding=True))


async def remove(connection: AsyncConnection, table: Table, positions: Iterable[int]) -> None:
    """Delete the rows at these positions."""
    for part in _parts(connection, positions):
        await connection.execute(_removal(table, connection.dialect.name), {"positions": part})


@cache  # making a statement costs more than the database's work for a few rows
def _removal(table: Table, dialect: str) -> Delete:
    return Removal(table).where(_among(table, dialect))


@cache
def _ids(table: Table, dialect: str) -> Select[Any]:
    return by_position(select(table.c.position, table.c.message_id), table).where(_among(table, dialect))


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
    there = set[tuple[Any, ...]]()
    for part in _parts(connection, [one.position for one in claimed]):
        found = await connection.execute(_ids(table, connection.dialect.name), {"positions": part})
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
