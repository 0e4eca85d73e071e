"""Checks the functions that are registered with `on_dead_letter` and `redact_errors`."""

from __future__ import annotations

import inspect
from typing import Any

from reliamq.runtime.signatures import signature_of
from reliamq.spi import ConfigurationError
from reliamq.spi.arguments import need

__all__ = ["check_callback", "check_redactor", "is_async_callback"]


def check_callback(function: Any, decorator: str, argument: str) -> str:
    """Return the name of a function that can be called with one argument.

    Args:
        function: The function, or another callable.
        decorator: The method that registers it, for the error message.
        argument: What it is called with, for the error message.

    Raises:
        ConfigurationError: It takes other arguments, or a call would not run it.
    """
    need(callable(function), decorator, f"a function that takes {argument}", function)
    name: str = getattr(function, "__qualname__", type(function).__qualname__)

    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise ConfigurationError(f"{decorator}: {name} is a generator, so calling it runs nothing; remove the yield")

    try:
        signature = signature_of(function)
    except ValueError:  # some built-in functions have no signature
        return name

    try:
        signature.bind(None)
    except TypeError as error:
        raise ConfigurationError(f"{decorator}: {name} must take one argument, {argument}") from error
    return name


def check_redactor(function: Any) -> None:
    """Raise ConfigurationError unless this is a plain function that takes a text."""
    name = check_callback(function, "redact_errors", "the error text")
    if is_async_callback(function):
        raise ConfigurationError(f"redact_errors: {name} is an async def, and would not be awaited; use a plain def")


def is_async_callback(function: Any) -> bool:
    """Return whether calling a function or an object returns a coroutine."""
    return inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(function.__call__)
