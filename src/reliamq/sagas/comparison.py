"""Finds the fields of a model that come back from JSON with another value, such as the keys of a plain `dict`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import fields, is_dataclass
from datetime import datetime
from enum import Enum
from typing import Any

from pydantic import BaseModel

from reliamq.topics.models.round_trip import is_equal

__all__ = ["changed_fields"]


def changed_fields(written: BaseModel, read: BaseModel) -> list[str]:
    """Return the paths of the fields that differ. They omit positions and dictionary keys, and so quote no data."""
    return list(dict.fromkeys(".".join(path) or "(whole model)" for path in _differences(written, read, ())))


def _differences(
    written: Any, read: Any, path: tuple[str, ...], parents: tuple[int, ...] = ()
) -> Iterator[tuple[str, ...]]:
    if id(written) in parents or is_equal(written, read):  # a private attribute may refer to its parent
        return

    parents = (*parents, id(written))
    is_same_class = _class_of(written) is _class_of(read)
    if is_same_class and (isinstance(written, BaseModel) or is_dataclass(written)):
        read_fields = _fields_of(read)
        for name, value in _fields_of(written).items():
            yield from _differences(value, read_fields.get(name), (*path, name), parents)
    elif isinstance(written, Mapping) and isinstance(read, Mapping) and written.keys() == read.keys():
        for key, value in written.items():
            yield from _differences(value, read[key], path, parents)
    elif is_same_class and isinstance(written, list | tuple) and len(written) == len(read):
        for value, read_value in zip(written, read, strict=True):
            yield from _differences(value, read_value, path, parents)
    elif not (is_same_class and _is_equivalent(written, read)):
        yield path


def _is_equivalent(written: Any, read: Any) -> bool:
    """Compare two values of one class for which `==` may be false although nothing has changed."""
    if isinstance(written, datetime):  # in the hour that daylight saving time repeats, zones never compare equal
        return bool(written.isoformat() == read.isoformat())

    has_no_equality = written.__class__.__eq__ is object.__eq__ and not isinstance(written, Enum)
    return has_no_equality or repr(written) == repr(read)  # NaN, or an array


def _class_of(value: object) -> type:
    """Return the class of a value. `Box[int]` counts as `Box`, as it does for pydantic's `==`."""
    origin = value.__pydantic_generic_metadata__["origin"] if isinstance(value, BaseModel) else None
    return origin or type(value)


def _fields_of(value: Any) -> Mapping[str, object]:
    if not isinstance(value, BaseModel):
        return {field.name: getattr(value, field.name, None) for field in fields(value)}

    declared = {name: vars(value).get(name) for name in type(value).model_fields}
    return {**declared, **(value.__pydantic_private__ or {}), "model_extra": value.model_extra}
