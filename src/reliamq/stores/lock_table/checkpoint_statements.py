"""The PostgreSQL statements with which a busy process advances its checkpoints, each a transaction of its own."""

from __future__ import annotations

from functools import lru_cache

from sqlalchemy import ARRAY, BigInteger, Double, Executable, String, Table, any_, bindparam, func, select, update
from sqlalchemy.sql.elements import Grouping

from reliamq.database import now_seconds
from reliamq.database.safeguards.replication import SHOW_WARNINGS

__all__ = ["raise_tokens", "select_rows"]

NAMES = bindparam("names", type_=ARRAY(String))


@lru_cache(maxsize=16)
def select_rows(table: Table) -> Executable:
    """Return a query for the name, the token and the lead of the rows in `names`, each with the database's time."""
    row = table.c
    return select(row.name, row.token, row.until, now_seconds()).where(row.name == any_(NAMES))


@lru_cache(maxsize=16)
def raise_tokens(table: Table) -> Executable:
    """Return a statement that raises the tokens of the rows in `names` to `value`, and counts the changed rows.

    A row stays as it is unless its token is below `value`, and at least its entry in `minimums`.
    """
    value = bindparam("value", type_=BigInteger)
    old = table.alias("stored").c
    minimum = Grouping(bindparam("minimums", type_=ARRAY(BigInteger)))[func.array_position(NAMES, old.name)]

    # An update locks rows in any order, and would deadlock with another worker's
    chosen = select(old.name).where(old.name == any_(NAMES), old.token >= minimum, old.token < value)
    locked = func.array(chosen.order_by(old.name).with_for_update().scalar_subquery())

    lead = func.greatest(table.c.until, bindparam("lead", type_=Double))
    change = update(table).where(table.c.name == any_(locked)).values(token=value, until=lead)
    return select(func.count() + SHOW_WARNINGS).select_from(change.returning(table.c.name).cte("changed"))
