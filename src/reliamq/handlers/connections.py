"""The classes of native database connections that handlers and transactions can ask for."""

from __future__ import annotations

import sys
import typing

__all__ = ["ASYNC_CONNECTIONS", "connection_classes", "connection_name"]

ASYNC_CONNECTIONS = ("asyncpg.Connection", "psycopg.AsyncConnection")


def connection_classes() -> dict[type, str]:
    """Return the supported classes with their names. Code that refers to one has imported its driver."""
    classes = {}
    for name in (*ASYNC_CONNECTIONS, "psycopg.Connection"):
        module, _, attribute = name.partition(".")
        if (found := getattr(sys.modules.get(module), attribute, None)) is not None:
            classes[found] = name
    return classes


def connection_name(hint: object) -> str | None:
    """Return the name of the supported class that a type hint refers to, with or without type arguments, or None."""
    kind = typing.get_origin(hint) or hint
    return next((name for known, name in connection_classes().items() if known is kind), None)
