"""Reads the `Depends` of a handler, and of its dependencies, into a list of calls.

FastAPI's own code for this is private and needs a request.  Only the fields of `Depends` are used here.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import Annotated, Any, get_args, get_origin

from fastapi.params import Depends
from pydantic.fields import FieldInfo

from reliamq.fastapi.dependencies import publisher_of, session_of, state_of, sync_session_of
from reliamq.fastapi.limits import Limit, limit_of
from reliamq.handlers.functions import label_of
from reliamq.spi import HandlerSignatureError

__all__ = ["GIVEN", "Call", "Step", "Steps"]

Call = Callable[..., Any]
GIVEN = (session_of, sync_session_of, publisher_of, state_of)
"""These dependencies are not called, because the worker has their values."""


@dataclass(frozen=True, slots=True)
class Step:
    """The call of one dependency.  arguments: for each of its parameters, the number of the step that fills it."""

    call: Call
    arguments: Mapping[str, int]
    is_async: bool = False
    yields: bool = False
    limit: Limit | None = None


class Steps:
    """Says what to call for a handler.  Raises HandlerSignatureError if a handler cannot have one of the dependencies.

    calls: each step comes after the steps that it needs.  arguments: the handler's, as in `Step`.
    others: the parameters of the handler that have no `Depends`.
    """

    def __init__(self, handler: Call, overrides: Mapping[Call, Call]) -> None:
        self._label, self._is_async = label_of(handler), inspect.iscoroutinefunction(handler)
        self._overrides, self._cached, self._parameter = overrides, dict[Call, int](), None
        self.calls: list[Step] = []
        self.arguments: dict[str, int] = {}
        self.others: list[inspect.Parameter] = []
        for parameter in self._parameters(handler):
            self._parameter = parameter.name
            if (depends := _depends_of(parameter)) is None:
                self.others.append(parameter)
            else:
                self.arguments[parameter.name] = self._add(depends, limit_of(depends, handler, parameter.name))

    def needs(self, call: Call) -> bool:
        """Return whether the handler has this dependency, directly or through other dependencies."""
        return any(step.call is call for step in self.calls)

    def _add(self, depends: Any, limit: Limit | None) -> int:
        """Add the steps for a dependency, and return the number of the step that gives its value."""
        original = depends.dependency
        if depends.scope == "lifespan":
            raise self._fault(original, 'which has scope="lifespan"; yield it in the lifespan, and take LifespanState')
        if depends.use_cache and original in self._cached:
            return self._cached[original]
        call = self._overrides.get(original, original)
        self.calls.append(Step(call, {}) if call in GIVEN else self._step(call, limit))
        self._cached.setdefault(original, len(self.calls) - 1)
        return len(self.calls) - 1

    def _step(self, call: Call, limit: Limit | None) -> Step:
        is_async, yields = _kind_of(call)
        if is_async and not self._is_async:
            raise self._fault(call, "which is async, but the handler is a plain def; make the handler an async def")
        arguments = {}
        for parameter in self._parameters(call):
            if (depends := _depends_of(parameter)) is not None:
                arguments[parameter.name] = self._add(depends, limit_of(depends, call, parameter.name))
            elif parameter.default is parameter.empty or any(isinstance(one, FieldInfo) for one in _marks(parameter)):
                fault = f"whose parameter '{parameter.name}' comes from a request, and a handler has no request"
                raise self._fault(call, f"{fault}; take LifespanState in place of request.state")
        return Step(call, arguments, is_async, yields, limit)

    def _parameters(self, call: Call) -> list[inspect.Parameter]:
        try:
            return list(inspect.signature(call, eval_str=True).parameters.values())
        except Exception as error:  # an annotation that is text is evaluated here, and may raise anything
            raise self._fault(call, f"whose signature cannot be read: {type(error).__name__}: {error}") from error

    def _fault(self, call: Call, fault: str) -> HandlerSignatureError:
        name = getattr(call, "__qualname__", type(call).__qualname__)
        return HandlerSignatureError(self._label, self._parameter, f"needs {name}, {fault}")


def _marks(parameter: inspect.Parameter) -> list[Any]:
    """Return the type of a parameter, what `Annotated` adds to it, and its default."""
    hint = getattr(parameter.annotation, "__value__", parameter.annotation)  # an alias of the statement `type`
    return [*(get_args(hint) if get_origin(hint) is Annotated else [hint]), parameter.default]


def _depends_of(parameter: inspect.Parameter) -> Depends | None:
    kind, *marks = _marks(parameter)
    depends = next((one for one in reversed(marks) if isinstance(one, Depends)), None)
    return depends if depends is None or depends.dependency is not None else replace(depends, dependency=kind)


def _kind_of(call: Any) -> tuple[bool, bool]:
    """Return whether a dependency is async, and whether it yields."""
    while isinstance(call, partial):
        call = call.func
    layers = [call, inspect.unwrap(call), type(call).__call__]  # a decorator, what it wraps, an object's method
    if any(map(inspect.isasyncgenfunction, layers)):
        return True, True
    return any(map(inspect.iscoroutinefunction, layers)), any(map(inspect.isgeneratorfunction, layers))
