"""Observes the statements of an engine, including those that a relay sends directly to PostgreSQL's driver."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

from sqlalchemy import Engine, event

from reliamq.database.autocommit import connection as autocommit

__all__ = ["observing"]


@contextmanager
def observing(engine: Engine | type[Engine], observe: Callable[[str, Any], object]) -> Iterator[None]:
    """Call `observe` with the text and the parameters of each statement, before it runs."""
    fetch = autocommit.fetch

    def on_execute(_connection: object, _cursor: object, statement: str, parameters: Any, *_: object) -> None:
        observe(statement, parameters)

    async def observed_fetch(connection: object, query: Any, **options: Any) -> Any:
        observe(query.text, tuple(query.values) if isinstance(query.values, list) else query.values)
        return await fetch(connection, query, **options)

    event.listen(engine, "before_cursor_execute", on_execute)
    try:
        with patch.object(autocommit, "fetch", observed_fetch):
            yield
    finally:
        event.remove(engine, "before_cursor_execute", on_execute)
