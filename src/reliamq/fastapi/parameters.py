"""Reads the `Depends` declarations of a function, without FastAPI's private resolver."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Collection, Iterator
from dataclasses import replace
from functools import lru_cache
from typing import Annotated, Any, get_args, get_origin

from fastapi.params import Depends

from reliamq.handlers.sessions import session_base
from reliamq.runtime.signatures import signature_of

__all__ = ["find_depends", "find_other_session", "type_and_metadata"]

Call = Callable[..., Any]


def type_and_metadata(parameter: inspect.Parameter) -> list[Any]:
    """Return the type of a parameter, followed by its `Annotated` metadata and its default."""
    hint = getattr(parameter.annotation, "__value__", parameter.annotation)  # unwraps an alias of a `type` statement
    annotations = get_args(hint) if get_origin(hint) is Annotated else (hint,)
    return [*annotations, parameter.default]


def find_depends(parameter: inspect.Parameter) -> Depends | None:
    """Return the `Depends` of a parameter, or None."""
    parameter_type, *metadata = type_and_metadata(parameter)
    depends = next((item for item in reversed(metadata) if isinstance(item, Depends)), None)
    if depends is not None and depends.dependency is None:  # `Depends()` calls the parameter's type
        return replace(depends, dependency=parameter_type)
    return depends


@lru_cache(maxsize=4096)
def find_other_session(endpoint: Call, own: Collection[Call]) -> Call | None:
    """Return a dependency that gives an endpoint, or another dependency, a session which is not from one of `own`."""
    for kind, dependency in _walk(endpoint):
        sources = [dependency, *(inner for _, inner in _walk(dependency))]
        if session_base(kind) is not None and not any(source in own for source in sources):
            return dependency
    return None


def _walk(call: Call) -> Iterator[tuple[object, Call]]:
    """Yield the declared type and the function of each direct and indirect dependency."""
    try:
        parameters = inspect.signature(call, eval_str=True).parameters
    except NameError:  # a name is imported only for type checkers, which FastAPI tolerates
        parameters = signature_of(call).parameters

    for parameter in parameters.values():
        if (depends := find_depends(parameter)) is not None and depends.dependency is not None:
            yield type_and_metadata(parameter)[0], depends.dependency
            yield from _walk(depends.dependency)
