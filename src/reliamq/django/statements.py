"""Turns the SQLAlchemy statements of reliamq into text that Django's connections execute."""

from __future__ import annotations

from functools import cache
from typing import Any

from sqlalchemy import ClauseElement, Dialect, make_url

__all__ = ["count_changed_rows", "dialect_of", "execute"]


@cache
def dialect_of(vendor: str) -> Dialect:
    """Return SQLAlchemy's dialect for a kind of database, as Django names it."""
    return make_url(f"{vendor}://").get_dialect()(paramstyle="pyformat")  # type: ignore[call-arg]  # all dialects take it


def execute(connection: Any, statement: ClauseElement, **values: object) -> bool:
    """Execute a statement on a connection of Django, and return whether it gave a row.

    values: its parameters; others are ignored.  Raises the errors of Django.
    """
    compiled = _compiled(statement, connection.vendor, tuple(values))
    with connection.cursor() as cursor:
        cursor.execute(compiled.string, compiled.construct_params(values))
        return cursor.description is not None and cursor.fetchone() is not None


def count_changed_rows(connection: Any, statement: ClauseElement, **values: object) -> int:
    """Execute an UPDATE like `execute`, and return how many rows it changed."""
    compiled = _compiled(statement, connection.vendor, tuple(values))
    with connection.cursor() as cursor:
        cursor.execute(compiled.string, compiled.construct_params(values))
        return int(cursor.rowcount)


@cache  # compiling costs more than the database's work
def _compiled(statement: ClauseElement, vendor: str, names: tuple[str, ...]) -> Any:
    return statement.compile(dialect=dialect_of(vendor), column_keys=list(names))
