"""Recognizes the functions in `app.provide` that need arguments, and are therefore called for each attempt."""

from __future__ import annotations

import inspect
import typing
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from dataclasses import dataclass
from functools import partial
from types import MappingProxyType, SimpleNamespace
from typing import Any, TypeGuard

from reliamq.handlers.functions import is_generator
from reliamq.runtime.signatures import signature_of

__all__ = ["NO_FACTORIES", "Factories", "Factory", "factory_of", "must_be_called", "required_parameters"]

_VARIADIC = (inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD)


@dataclass(frozen=True, slots=True)
class Factory:
    """A function or class that builds the dependency of type `kind` for each attempt."""

    kind: type
    function: Callable[..., Any]

    @property
    def is_async(self) -> bool:
        target = inspect.unwrap(_target_of(self.function))
        return inspect.iscoroutinefunction(target) or inspect.isasyncgenfunction(target)

    @property
    def is_generator(self) -> bool:
        return is_generator(_target_of(self.function))

    @property
    def has_exit_code(self) -> bool:
        """Whether it is a generator function, under any decorators."""
        return is_generator(inspect.unwrap(_target_of(self.function)))

    @property
    def is_own_context_manager(self) -> bool:
        """Whether it is a class whose instances are both the dependency and a context manager."""
        cls = typing.get_origin(self.function) or self.function
        if not inspect.isclass(cls) or not issubclass(cls, AbstractContextManager | AbstractAsyncContextManager):
            return False
        return self.kind in cls.__mro__ or isinstance(cls, self.kind)  # the class itself passes a protocol's check

    def parameters(self) -> Sequence[inspect.Parameter]:
        """Return the parameters to fill. Those that a `partial` has bound keep their values."""
        bound = self.function.keywords if isinstance(self.function, partial) else {}
        declared = _parameters_of(self.function)
        return [parameter for parameter in declared if parameter.kind not in _VARIADIC and parameter.name not in bound]

    def type_hints(self) -> dict[str, Any]:
        """Return the annotations of the parameters. Evaluating them may raise anything."""
        return typing.get_type_hints(_target_of(self.function))

    def type_of(self, parameter: inspect.Parameter) -> Any:
        """Evaluate the annotation of one parameter, even if those of others fail. This may raise anything."""
        names = getattr(inspect.unwrap(_target_of(self.function)), "__globals__", {})
        holder = SimpleNamespace(__annotations__={parameter.name: parameter.annotation})
        return typing.get_type_hints(holder, names)[parameter.name]


Factories = Mapping[type, Factory]
NO_FACTORIES: Factories = MappingProxyType({})


def must_be_called(value: object, kind: type) -> TypeGuard[Callable[..., Any]]:
    """Return whether a provided value is a function that creates the dependency."""
    # The result of a @contextmanager function is callable too, as a decorator
    return callable(value) and not isinstance(value, (kind, AbstractAsyncContextManager, AbstractContextManager))


def factory_of(kind: type, value: object) -> Factory | None:
    """Return the factory for a provided value, or None if the dependency is created once for each worker."""
    # A class that implements a protocol passes for an instance of it, because it has the same attributes
    is_implementation = inspect.isclass(value) and typing.Protocol in kind.__bases__ and "__call__" not in vars(kind)
    if not callable(value) or not (is_implementation or must_be_called(value, kind)):
        return None

    needs_arguments = required_parameters(value) and not _may_supply_arguments(_target_of(value))
    return Factory(kind, value) if needs_arguments else None


def required_parameters(function: Callable[..., Any]) -> Sequence[str]:
    """Return the names of the parameters without a default."""
    declared = _parameters_of(function)
    return [item.name for item in declared if item.default is item.empty and item.kind not in _VARIADIC]


def _may_supply_arguments(target: Any) -> bool:
    """Return whether a function may work without the arguments that it declares.

    A settings class of Pydantic does, and so does a function under the decorator of a dependency injection library.
    """
    if not inspect.isroutine(target):
        return False

    wrapped = getattr(target, "__wrapped__", None)
    if wrapped is not None:
        is_context_manager = is_generator(wrapped) and not hasattr(wrapped, "__wrapped__")
        return not is_context_manager
    return target.__name__ == "__init__" and len(required_parameters(target)) <= 1


def _target_of(function: Any) -> Any:
    """Return the object that has the annotations of a callable."""
    if isinstance(function, partial):
        return _target_of(function.func)

    function = typing.get_origin(function) or function
    if inspect.isclass(function):
        return function.__init__ if inspect.isfunction(function.__init__) else function
    return function if inspect.isroutine(function) else type(function).__call__


def _parameters_of(function: Callable[..., Any]) -> Iterable[inspect.Parameter]:
    try:
        # `Repository[Order]` hides the signature of its class
        return signature_of(typing.get_origin(function) or function).parameters.values()
    except ValueError, TypeError:  # it is not written in Python, like `dict`
        return ()
