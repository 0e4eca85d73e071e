"""Validates the lifespan: the user's context manager, which stays entered while the application is open."""

from __future__ import annotations

import inspect
from contextlib import AbstractAsyncContextManager
from typing import Any

from reliamq.spi import ConfigurationError
from reliamq.spi.arguments import need, shown

__all__ = ["call_lifespan", "check_lifespan"]


def check_lifespan(lifespan: Any) -> None:
    """Raise ConfigurationError unless `lifespan` is None or could return a context manager."""
    need(lifespan is None or callable(lifespan), "lifespan", "a function decorated with @asynccontextmanager", lifespan)
    if inspect.isasyncgenfunction(lifespan) or inspect.iscoroutinefunction(lifespan):
        raise ConfigurationError(_describe_requirement(lifespan))


def call_lifespan(lifespan: Any, app: object) -> AbstractAsyncContextManager[object]:
    """Return the lifespan's context manager. Raises ConfigurationError if the function returns anything else."""
    result = lifespan(app)
    if not isinstance(result, AbstractAsyncContextManager):
        raise ConfigurationError(f"{_describe_requirement(lifespan)}, not {shown(result)}")
    return result


def _describe_requirement(lifespan: Any) -> str:
    name = getattr(lifespan, "__qualname__", repr(lifespan))
    return f"lifespan {name} must be decorated with @asynccontextmanager and yield once"
