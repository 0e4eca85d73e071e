"""Compiles a statement for asyncpg or psycopg, and fetches its rows. The functions raise the driver's errors."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from functools import lru_cache
from typing import Any, NamedTuple

from sqlalchemy import Dialect, Executable
from sqlalchemy.dialects.postgresql import asyncpg as asyncpg_dialects, psycopg as psycopg_dialects
lazy from psycopg import AsyncClientCursor, AsyncCursor, AsyncRawCursor
lazy from psycopg.rows import tuple_row

from reliamq.database.autocommit.settings import TRANSACTION_SETTINGS

__all__ = ["Query", "Translator", "fetch"]

MAX_CURSORS = 32
PLACEHOLDER = re.compile(r"%%|%\((\w+)\)s")
DIALECTS: Mapping[str, Dialect] = {
    "asyncpg": asyncpg_dialects.dialect(),  # type: ignore[no-untyped-call]  # not annotated there
    "psycopg": psycopg_dialects.dialect(),  # type: ignore[no-untyped-call]
}


class Query(NamedTuple):
    """SQL text and its parameters, which are a list for asyncpg and a dictionary for psycopg."""

    text: str
    values: Any


class Translator:
    """Turns statements into queries for one driver and one `schema_translate_map`."""

    def __init__(self, driver_name: str, schemas: Mapping[str | None, str | None]) -> None:
        self._driver_name = driver_name
        quote = DIALECTS[driver_name].identifier_preparer.quote_schema

        # With placeholders for the schemas, all tenants share one compilation
        self._placeholders = tuple(
            (name, target and f"reliamq_schema_{number}_") for number, (name, target) in enumerate(schemas.items())
        )
        self._targets = [(marker, quote(schemas[name] or "")) for name, marker in self._placeholders if marker]

    def translate(self, statement: Executable, parameters: Mapping[str, Any]) -> Query:
        """Return the query for a statement. It must be a constant, because it is cached by its identity."""
        text, names, defaults = _compile(statement, self._driver_name, self._placeholders)
        for placeholder, schema in self._targets:
            text = text.replace(placeholder, schema)

        values = {**defaults, **parameters}
        if self._driver_name == "asyncpg":
            return Query(text, [values[name] for name in names])
        return Query(text, {name: _as_psycopg_value(value) for name, value in values.items()})


@lru_cache(maxsize=1024)
def _compile(
    statement: Any, driver_name: str, schemas: tuple[tuple[str | None, str | None], ...]
) -> tuple[str, Sequence[str], Mapping[str, Any]]:
    """Return the text, the names of the positional parameters, and the values that the statement has bound."""
    options = {"schema_translate_map": dict(schemas), "render_schema_translate": True} if schemas else {}
    compiled = statement.compile(dialect=DIALECTS[driver_name], **options)
    return compiled.string, compiled.positiontup or (), compiled.params


def _as_psycopg_value(value: object) -> object:
    """Return a list of integers as the text of an array. psycopg would convert each element in Python."""
    if type(value) is list and value and type(value[0]) is int:
        return f"{{{str(value)[1:-1]}}}"
    return value


async def fetch(connection: Any, query: Query, *, has_settings: bool, cursors: dict[str, Any]) -> Sequence[Any]:
    """Run a query in a transaction of its own, and return its rows. After an error, close the connection.

    Args:
        connection: The driver's connection. That of psycopg must be in autocommit mode.
        query: The query.
        has_settings: Whether the session has the settings. Otherwise, it may be behind a pooler.
        cursors: Keeps psycopg's cursors of this connection, by statement.
    """
    if isinstance(query.values, list):
        return await _fetch_with_asyncpg(connection, query, has_settings)
    return await _fetch_with_psycopg(connection, query, has_settings, cursors)


async def _fetch_with_asyncpg(connection: Any, query: Query, has_settings: bool) -> Sequence[Any]:
    if has_settings:
        return list(await connection.fetch(query.text, *query.values))

    await connection.execute(f"BEGIN; {TRANSACTION_SETTINGS}")
    unnamed = await connection.prepare(query.text, name="")  # a pooler would lose a named statement
    rows = list(await unnamed.fetch(*query.values))
    await connection.execute("COMMIT")
    return rows


async def _fetch_with_psycopg(
    connection: Any, query: Query, has_settings: bool, cursors: dict[str, Any]
) -> Sequence[Any]:
    cursor: AsyncCursor[Any]
    if has_settings:
        # A cursor that repeats its statement reuses the adapters of the parameters and the columns
        cursor = cursors.pop(query.text, None) or AsyncRawCursor(connection, row_factory=tuple_row)
        text, names = _with_numbered_parameters(query.text)
        await cursor.execute(text, [query.values[name] for name in names], binary=True)
        if cursor.rowcount <= 1 and len(cursors) < MAX_CURSORS:  # it keeps its last result
            cursors[query.text] = cursor
    else:  # PostgreSQL accepts several statements in one request only if the client binds the parameters
        cursor = AsyncClientCursor(connection, row_factory=tuple_row)
        await cursor.execute(f"{TRANSACTION_SETTINGS}; {query.text}", query.values)
        while cursor.nextset():
            pass
    return await cursor.fetchall() if cursor.pgresult is not None and cursor.pgresult.ntuples else ()


@lru_cache(maxsize=1024)
def _with_numbered_parameters(text: str) -> tuple[str, Sequence[str]]:
    """Return a query in PostgreSQL's own form, and its parameters' names. psycopg parses a long query every time."""
    names = tuple(dict.fromkeys(name for name in PLACEHOLDER.findall(text) if name))
    return text % {name: f"${number}" for number, name in enumerate(names, 1)}, names
