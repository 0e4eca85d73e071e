"""Checks that a function can be a handler: it has a name, and its work is finished when the call returns.

Calling a generator function runs nothing, and a plain function around an `async def` returns a coroutine that is never
awaited. With such a handler, a message would be acknowledged although nothing happened.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from functools import partial
from typing import Any, get_type_hints

from reliamq.spi import ConfigurationError, HandlerSignatureError
from reliamq.spi.arguments import shown

__all__ = ["check_runs", "describe_unresolved", "is_function", "is_generator", "label_of", "type_hints_of"]


def is_function(value: object) -> bool:
    """Return whether a value is a function or a method, and has a name."""
    return inspect.isroutine(value) and not isinstance(value, partial) and hasattr(value, "__qualname__")


def label_of(function: Any) -> str:
    """Return a function's `module.qualname`. Raises ConfigurationError if the object is not a function."""
    if not is_function(function):
        hint = "write a def or async def that calls it" if callable(function) else "put @app.handler(…) before a def"
        raise ConfigurationError(f"a handler must be a function, not {shown(function)}; {hint}")
    return f"{function.__module__}.{function.__qualname__}"


def type_hints_of(function: Callable[..., Any]) -> dict[str, Any]:
    """Return a function's resolved annotations, or raise HandlerSignatureError."""
    try:
        return get_type_hints(function)
    except Exception as error:  # string annotations are evaluated here, and may raise anything
        raise HandlerSignatureError(label_of(function), None, describe_unresolved(error)) from error


def describe_unresolved(error: Exception) -> str:
    """Return the problem for a HandlerSignatureError, given the error from evaluating an annotation."""
    return f"has an annotation that cannot be resolved where it stands: {type(error).__name__}: {error}"


def check_runs(label: str, function: Callable[..., Any]) -> None:
    """Raise HandlerSignatureError, naming the handler by `label`, if a call would return before its work is done."""
    if is_generator(inspect.unwrap(function, stop=is_generator)):
        problem = "is a generator function (it contains yield): calling it runs nothing; use return instead of yield"
        raise HandlerSignatureError(label, None, problem)

    if inspect.iscoroutinefunction(function):
        return

    if inspect.iscoroutinefunction(inspect.unwrap(function, stop=inspect.iscoroutinefunction)):
        raise HandlerSignatureError(
            label,
            None,
            "is a plain function around an async def, so its result would never be awaited; make the wrapper an async "
            "def that awaits the function, or, if it does run it to completion, delete the wrapper's __wrapped__",
        )


def is_generator(function: Any) -> bool:
    """Return whether a sync or async function contains `yield`."""
    return inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)
