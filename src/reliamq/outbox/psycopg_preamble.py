"""Makes psycopg send other statements ahead of a statement, in the same request and the same implicit transaction."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from typing import Any, Self

from psycopg import AsyncClientCursor, AsyncConnection

__all__ = ["preamble"]


@contextmanager
def preamble(connection: AsyncConnection[Any], statements: str) -> Iterator[None]:
    """Run `statements` before each statement of the `with` block, and discard their results."""
    previous = connection.cursor_factory
    connection.cursor_factory = _cursor_class(statements)
    try:
        yield
    finally:
        connection.cursor_factory = previous


@cache
def _cursor_class(statements: str) -> type[AsyncClientCursor[Any]]:
    # PostgreSQL accepts several statements in one request only if the client binds the parameters
    class Cursor(AsyncClientCursor[Any]):
        async def execute(self, query: Any, params: Any = None, **options: Any) -> Self:
            await super().execute(f"{statements}; {query}", params, **options)
            while self.nextset():
                pass
            return self

    return Cursor
