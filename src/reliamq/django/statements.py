"""Compiles reliamq's SQLAlchemy statements, and executes them on Django connections."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import cache
from typing import Any

from sqlalchemy import ClauseElement, Dialect, make_url

__all__ = ["count_changed_rows", "dialect_of", "execute", "execute_text", "fetch_row", "fetch_rows"]


@cache
def dialect_of(vendor: str) -> Dialect:
    """Return the SQLAlchemy dialect for the `vendor` of a Django connection."""
    return make_url(f"{vendor}://").get_dialect()(paramstyle="pyformat")  # type: ignore[call-arg]  # all dialects take it


def execute(connection: Any, statement: ClauseElement, **values: object) -> bool:
    """Execute a statement on a Django connection, and return whether it returned a row.

    `values` are the statement's bind parameters; unused values are ignored. Failures raise Django's database errors.
    """
    return fetch_row(connection, statement, values) is not None


def execute_text(connection: Any, text: str) -> None:
    """Execute SQL text that has no parameters."""
    with connection.cursor() as cursor:
        cursor.execute(text)


def fetch_row(connection: Any, statement: ClauseElement, values: Mapping[str, object]) -> Sequence[Any] | None:
    """Execute a statement like `execute`, and return its first row if it has one."""
    compiled = _compile(statement, connection.vendor, tuple(values))
    with connection.cursor() as cursor:
        cursor.execute(compiled.string, compiled.construct_params(values))
        return None if cursor.description is None else cursor.fetchone()


def fetch_rows(connection: Any, query: ClauseElement, values: Mapping[str, object]) -> Sequence[Sequence[Any]]:
    """Execute a query like `execute`, and return its rows."""
    compiled = _compile(query, connection.vendor, tuple(values))
    with connection.cursor() as cursor:
        cursor.execute(compiled.string, compiled.construct_params(values))
        return list(cursor.fetchall())


def count_changed_rows(connection: Any, statement: ClauseElement, **values: object) -> int:
    """Execute an UPDATE like `execute`, and return how many rows it changed."""
    compiled = _compile(statement, connection.vendor, tuple(values))
    with connection.cursor() as cursor:
        cursor.execute(compiled.string, compiled.construct_params(values))
        return int(cursor.rowcount)


@cache  # compiling a statement takes longer than executing it
def _compile(statement: ClauseElement, vendor: str, names: tuple[str, ...]) -> Any:
    return statement.compile(dialect=dialect_of(vendor), column_keys=list(names))
