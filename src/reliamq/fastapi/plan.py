"""Flattens the dependency tree of a handler into an ordered list of calls.

FastAPI's own resolver is private and needs a request. This module only uses the fields of `Depends`.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

from pydantic.fields import FieldInfo

from reliamq.fastapi.dependencies import (
    GET_CONNECTION,
    OnlyForHandlers,
    get_publisher,
    get_session,
    get_state,
    get_sync_session,
)
from reliamq.fastapi.limits import ConcurrencyLimit, limit_for
from reliamq.fastapi.parameters import find_depends, type_and_metadata
from reliamq.handlers.functions import label_of
from reliamq.spi import HandlerSignatureError

__all__ = ["WORKER_PROVIDED", "Call", "DependencyPlan", "Step"]

Call = Callable[..., Any]
WORKER_PROVIDED = (get_session, get_sync_session, get_publisher, get_state, *GET_CONNECTION.values())
"""These dependencies are not called for a handler, because the worker provides their values."""


@dataclass(frozen=True, slots=True)
class Step:
    """A call of one dependency.

    Attributes:
        arguments: For each parameter, the index of the step that produces its value.
    """

    call: Call
    arguments: Mapping[str, int]
    is_async: bool = False
    yields: bool = False
    limit: ConcurrencyLimit | None = None


class DependencyPlan:
    """The dependencies to call before a handler.

    Attributes:
        steps: The calls in order. Each comes after its sub-dependencies.
        arguments: For each `Depends` parameter of the handler, the index of the step that produces its value.
        other_parameters: The handler's parameters without `Depends`.

    Raises:
        HandlerSignatureError: One of the dependencies cannot be used in a handler.
    """

    def __init__(self, handler: Call, overrides: Mapping[Call, Call]) -> None:
        self._label = label_of(handler)
        self._handler_is_async = inspect.iscoroutinefunction(handler)
        self._overrides = overrides
        self._cached: dict[Call, int] = {}
        self._current_parameter: str | None = None  # for error messages

        self.steps: list[Step] = []
        self.arguments: dict[str, int] = {}
        self.other_parameters: list[inspect.Parameter] = []

        for parameter in self._read_parameters(handler):
            self._current_parameter = parameter.name
            if (depends := find_depends(parameter)) is None:
                self.other_parameters.append(parameter)
            else:
                self.arguments[parameter.name] = self._add(depends, limit_for(depends, handler, parameter.name))

    def uses(self, call: Call) -> bool:
        """Return whether the handler has this dependency, directly or as a sub-dependency."""
        return any(step.call is call for step in self.steps)

    def _add(self, depends: Any, limit: ConcurrencyLimit | None) -> int:
        """Add the steps for a dependency, and return the index of the step that produces its value."""
        original = depends.dependency
        if isinstance(original, OnlyForHandlers):
            original = original.dependency

        if getattr(depends, "scope", None) == "lifespan":  # older versions of FastAPI have no scopes
            raise self._error(original, 'which has scope="lifespan"; yield it in the lifespan, and use LifespanState')
        if depends.use_cache and original in self._cached:
            return self._cached[original]

        call = self._overrides.get(original, original)
        step = Step(call, {}) if call in WORKER_PROVIDED else self._build_step(call, limit)
        self.steps.append(step)

        index = len(self.steps) - 1
        self._cached.setdefault(original, index)
        return index

    def _build_step(self, call: Call, limit: ConcurrencyLimit | None) -> Step:
        is_async, yields = _classify(call)
        if is_async and not self._handler_is_async:
            raise self._error(call, "which is async, but the handler is a plain def; make the handler an async def")

        arguments = {}
        for parameter in self._read_parameters(call):
            if (depends := find_depends(parameter)) is not None:
                arguments[parameter.name] = self._add(depends, limit_for(depends, call, parameter.name))
            elif _comes_from_request(parameter):
                problem = f"whose parameter '{parameter.name}' comes from a request, but a handler has no request"
                raise self._error(call, f"{problem}; use LifespanState instead of request.state")

        return Step(call, arguments, is_async, yields, limit)

    def _read_parameters(self, call: Call) -> list[inspect.Parameter]:
        try:
            return list(inspect.signature(call, eval_str=True).parameters.values())
        except Exception as error:  # string annotations are evaluated here, and may raise anything
            raise self._error(call, f"whose signature cannot be read: {type(error).__name__}: {error}") from error

    def _error(self, call: Call, problem: str) -> HandlerSignatureError:
        name = getattr(call, "__qualname__", type(call).__qualname__)
        return HandlerSignatureError(self._label, self._current_parameter, f"needs {name}, {problem}")


def _comes_from_request(parameter: inspect.Parameter) -> bool:
    """Return whether a parameter without `Depends` is required, or is declared with `Query`, `Header` or similar."""
    if parameter.default is parameter.empty:
        return True
    return any(isinstance(item, FieldInfo) for item in type_and_metadata(parameter))


def _classify(call: Any) -> tuple[bool, bool]:
    """Return whether a dependency is async, and whether it yields."""
    while isinstance(call, partial):
        call = call.func

    layers = [call, inspect.unwrap(call), type(call).__call__]  # a decorator, what it wraps, a callable instance
    if any(map(inspect.isasyncgenfunction, layers)):
        return True, True
    return any(map(inspect.iscoroutinefunction, layers)), any(map(inspect.isgeneratorfunction, layers))
