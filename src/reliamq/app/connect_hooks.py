"""Validates the functions of `@app.on_connect`."""

from __future__ import annotations

import inspect
import typing
from collections.abc import Callable
from typing import Any

from reliamq.handlers.connections import ASYNC_CONNECTIONS, CONNECTIONS, connection_name
from reliamq.runtime.signatures import signature_of
from reliamq.spi import ConfigurationError
from reliamq.spi.arguments import need
from reliamq.stores.setup import SESSION_CONNECTION

__all__ = ["connection_class_of_hook"]


def connection_class_of_hook(function: Callable[..., Any]) -> str:
    """Return the name of the connection class that a hook takes. Raises ConfigurationError for an invalid hook."""
    from sqlalchemy.engine.interfaces import DBAPIConnection

    need(inspect.isroutine(function), "on_connect: the hook", "a function", function)
    subject = f"the on_connect hook {function.__name__}"
    try:
        hints = typing.get_type_hints(function)
    except NameError as error:
        raise ConfigurationError(f"{subject} has an unknown type ({error}); import it at module level") from error

    parameters = list(signature_of(function).parameters.values())
    has_one = len(parameters) == 1 and parameters[0].kind <= inspect.Parameter.POSITIONAL_OR_KEYWORD
    hint = hints.get(parameters[0].name) if has_one else None
    name = SESSION_CONNECTION if hint is DBAPIConnection else connection_name(hint)
    if name is None:
        raise ConfigurationError(
            f"{subject} must have one positional parameter, whose type selects the connections: "
            f"{', '.join(CONNECTIONS)}, or {SESSION_CONNECTION} for those of sessions"
        )

    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise ConfigurationError(f"{subject} is a generator, whose body would never run; remove the yield")
    if inspect.iscoroutinefunction(function) != (name in ASYNC_CONNECTIONS):
        expected = "an async def" if name in ASYNC_CONNECTIONS else "a plain def"
        raise ConfigurationError(f"{subject} takes {name}, so it must be {expected}")
    return name
