"""The classes of native database connections that handlers and transactions can ask for."""

from __future__ import annotations

import sys
import typing
from collections.abc import Sequence
from functools import lru_cache

from reliamq.spi.arguments import need

__all__ = ["ASYNC_CONNECTIONS", "CONNECTIONS", "connection_classes", "connection_name", "require_connection_name"]

ASYNC_CONNECTIONS = ("asyncpg.Connection", "psycopg.AsyncConnection")
CONNECTIONS = (*ASYNC_CONNECTIONS, "psycopg.Connection")


def connection_classes() -> dict[type, str]:
    """Return the supported classes with their names. Code that refers to one has imported its driver."""
    classes = {}
    for name in CONNECTIONS:
        module, _, attribute = name.partition(".")
        if (found := getattr(sys.modules.get(module), attribute, None)) is not None:
            classes[found] = name
    return classes


def connection_name(hint: object) -> str | None:
    """Return the name of the supported class that a type hint refers to, with or without type arguments, or None."""
    kind = typing.get_origin(hint) or hint
    return _name_of_class(kind) if isinstance(kind, type) else None


@lru_cache(maxsize=64)  # each transaction asks
def _name_of_class(kind: type) -> str | None:
    return next((name for known, name in connection_classes().items() if known is kind), None)


def require_connection_name(what: str, value: object, allowed: Sequence[str] = CONNECTIONS) -> str:
    """Return the name of a connection class, or raise a ConfigurationError about the argument `what`."""
    name = connection_name(value)
    need(name in allowed, what, f"the class {' or '.join(allowed)}", value)
    return str(name)
