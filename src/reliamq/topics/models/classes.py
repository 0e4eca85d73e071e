"""Inspects the classes that need no serializer: pydantic models, dataclasses and msgspec structs."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from dataclasses import fields, is_dataclass
from functools import lru_cache
from types import UnionType
from typing import Any, Union, cast, get_args, get_origin, get_type_hints

from pydantic import BaseModel, TypeAdapter
from pydantic_core import CoreSchema

__all__ = [
    "MODEL_KINDS",
    "adapter_of",
    "core_schema_of",
    "field_names_of",
    "is_model_class",
    "is_struct",
    "sequence_fields_of",
]

MODEL_KINDS = "pydantic model, dataclass or msgspec struct"


def is_struct(cls: type) -> bool:
    """Return whether a class is a msgspec struct, without importing msgspec."""
    base = getattr(sys.modules.get("msgspec"), "Struct", None)
    return base is not None and issubclass(cls, base)


def is_model_class(cls: object) -> bool:
    return isinstance(cls, type) and (issubclass(cls, BaseModel) or is_dataclass(cls) or is_struct(cls))


@lru_cache(maxsize=1024)
def field_names_of(cls: type[Any]) -> tuple[str, ...] | None:
    """Return the attribute names of a class's fields, or None for a class that does not declare fields."""
    if is_struct(cls):
        return tuple(cls.__struct_fields__)
    if issubclass(cls, BaseModel):
        return tuple(cls.model_fields)
    if is_dataclass(cls):
        return tuple(field.name for field in fields(cls))
    if hasattr(cls, "__attrs_attrs__"):  # msgspec supports attrs classes in the fields of a struct
        return tuple(field.name for field in cls.__attrs_attrs__)
    return None


@lru_cache(maxsize=1024)
def sequence_fields_of(cls: type) -> frozenset[str]:
    """Return the names of the fields that are declared as a `Sequence`, alone or in a union."""
    try:
        hints = get_type_hints(cls)
    except NameError:  # pydantic also resolves local names; the caller then refuses a tuple, and names the field
        return frozenset()
    return frozenset(name for name, hint in hints.items() if _is_sequence(hint))


def _is_sequence(hint: object) -> bool:
    origin = get_origin(hint) or hint
    return any(map(_is_sequence, get_args(hint))) if origin in (Union, UnionType) else origin is Sequence


@lru_cache(maxsize=1024)
def adapter_of(cls: type) -> TypeAdapter[Any]:
    """Return pydantic's adapter for a dataclass. Raises NameError if an annotation cannot be resolved."""
    adapter: TypeAdapter[Any] = TypeAdapter(cls)
    adapter.rebuild()
    return adapter


def core_schema_of(model: type) -> CoreSchema:
    """Return the pydantic core schema that describes the JSON of a model class."""
    if issubclass(model, BaseModel):
        return model.__pydantic_core_schema__
    if is_struct(model):
        from reliamq.topics.models.struct_schema import describe_struct

        return describe_struct(model)
    return adapter_of(cast(type, model)).core_schema
