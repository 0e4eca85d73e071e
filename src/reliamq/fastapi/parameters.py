"""Reads the `Depends` declarations of a function, without FastAPI's private resolver."""

from __future__ import annotations

import inspect
from copy import copy
from typing import Annotated, Any, get_args, get_origin

from fastapi.params import Depends

__all__ = ["find_depends", "type_and_metadata"]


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
        depends = copy(depends)
        object.__setattr__(depends, "dependency", parameter_type)  # only newer versions of FastAPI have a dataclass
    return depends
