"""Keeps a processed id for a whole window after its latest duplicate (I5).

The publisher keeps a sent row for the duplicate too. If the id expired first, a repair would apply that message.

A duplicate cannot postpone the expiry itself: reconciliation takes a changed expiry time for a restore, also in other
services and older versions. So it stores a *renewal*, a second row with a reserved type. When a row with the same
topic, group and id expires, the cleanup gives it the renewal's expiry time instead of deleting it.
"""

from __future__ import annotations

from functools import cache
from typing import Any

from sqlalchemy import ColumnElement, Double, FromClause, Insert, Table, bindparam, func, literal, select
from sqlalchemy.dialects import mysql, postgresql, sqlite

from reliamq.database import MYSQL, now_seconds
from reliamq.idempotency.tables import key_of
from reliamq.spi import ProcessedId

__all__ = ["MIN_AGE_SECONDS", "RENEWAL_TYPE", "renew_id", "renewed_expiry"]

RENEWAL_TYPE = "reliamq.renewed-id"
MIN_AGE_SECONDS = 30.0
"""An earlier duplicate stores nothing. Reconciliation allows for more than this when it computes an expiry."""


def renew_id(table: Table, identity: ProcessedId, dialect: str, keep: float) -> tuple[Insert, dict[str, Any]]:
    """Return the statement that stores the renewal of a processed id or a completed lease, and its parameters."""
    parameters = {f"the_{column}": value for column, value in key_of(identity).items()}
    return _renewal(table, dialect), {**parameters, "keep": keep}


@cache
def _renewal(table: Table, dialect: str) -> Insert:
    original = table.alias("original")
    expires_at = now_seconds() + bindparam("keep", type_=Double())
    values: dict[str, ColumnElement[Any]] = {column.name: column for column in original.c if not column.nullable}
    values |= {"message_type": literal(RENEWAL_TYPE), "expires_at": expires_at}

    key = [column == bindparam(f"the_{column.name}") for column in original.primary_key]
    copy = select(*values.values()).where(*key, original.c.expires_at < expires_at - MIN_AGE_SECONDS)
    if dialect in MYSQL:
        return mysql.insert(table).from_select(list(values), copy).on_duplicate_key_update(expires_at=expires_at)

    insertion = postgresql.insert(table) if dialect == "postgresql" else sqlite.insert(table)
    return insertion.from_select(list(values), copy).on_conflict_do_update(
        index_elements=table.primary_key, set_={"expires_at": expires_at}
    )


def renewed_expiry(table: Table, rows: FromClause) -> ColumnElement[float]:
    """Return an expression for the expiry time of the renewal of each of `rows`, which is 0 without one."""
    query = select(table.alias("renewal").c.expires_at).filter_by(
        topic=rows.c.topic, group_name=rows.c.group_name, message_type=RENEWAL_TYPE, message_id=rows.c.message_id
    )
    return func.coalesce(query.correlate(rows).scalar_subquery(), 0.0)
