"""Describes a key function by its result for a generated message, so that AsyncAPI documents can compare keys.

This runs the user's code, so a worker, a publisher or a status must never use it. Each field's value is derived from
its name on the wire. Stored documents have samples too, so the derivation must not change.
"""

from __future__ import annotations

import dataclasses
import logging
from collections.abc import Callable, Mapping
from datetime import UTC, date, datetime
from decimal import Decimal
from enum import Enum
from types import NoneType, UnionType
from typing import Annotated, Any, Literal, NamedTuple, Union, get_args, get_origin, get_type_hints
from uuid import NAMESPACE_OID, UUID, uuid5
from zlib import crc32

from pydantic import BaseModel

from reliamq.topics.external import encode_key

__all__ = ["NO_KEY", "KeySample", "sample_key"]

logger = logging.getLogger("reliamq")

REPEATS = 32
"""A random key may have only two values."""
MAX_DEPTH = 3
SCALARS: Mapping[object, Callable[[int], object]] = {
    str: lambda number: f"{crc32(str(number).encode())}-Sample",
    bytes: lambda number: str(number).encode(),
    int: int,
    float: float,
    bool: lambda number: number % 2 == 0,
    Decimal: Decimal,
    UUID: lambda number: uuid5(NAMESPACE_OID, str(number)),
    date: lambda number: date.fromordinal(730_000 + number % 10_000),
    datetime: lambda number: datetime.fromtimestamp(number % 10_000 * 90_061, UTC),
}


class KeySample(NamedTuple):
    """The key of a generated message.

    Attributes:
        checksum: Of the key. It is empty if the message has none.
        fields: The name of each field that affects the key, and a checksum of its generated value.
    """

    checksum: str
    fields: tuple[tuple[str, str], ...]

    def is_comparable(self, other: KeySample) -> bool:
        """Return False if the keys may differ only because a field has another type."""
        values = dict(other.fields)
        return self.checksum == other.checksum or all(values.get(name, value) == value for name, value in self.fields)

    def contradicts(self, other: KeySample) -> bool:
        """Return whether the two functions give the same message different keys."""
        return self.checksum != other.checksum and self.is_comparable(other)

    def __str__(self) -> str:
        names = ", ".join(f"'{name}'" for name, _ in self.fields)
        return f"a function of {names}" if names else "a constant" if self.checksum else "no key"


NO_KEY = KeySample("", ())


class _Unavailable:
    """Stands for a value that cannot be generated. A key function that uses it fails."""

    def __repr__(self) -> str:
        return "unavailable"

    def __str__(self) -> str:
        raise TypeError("no value can be generated for this field")

    def __bool__(self) -> bool:
        return bool(str(self))


def sample_key(key: Callable[[Any], object] | None, model: type[Any]) -> KeySample | None:
    """Return the sample for one model of a topic, or None if the function fails for it or is not deterministic."""
    if key is None:
        return NO_KEY

    def key_of(values: Mapping[str, object]) -> bytes | None:
        return encode_key(key(_construct(model, values)))

    try:
        fields = _fields_of(model)
        values = {attribute: _generate(hint, (name,), 0) for attribute, name, hint in fields}
        result = key_of(values)
        if not _is_stable(lambda: key_of(values)):
            return None

        used = [
            (name, _checksum(repr(values[attribute]).encode()))
            for attribute, name, hint in fields
            if key_of({**values, attribute: _generate(hint, (name,), 1)}) != result
        ]
    except Exception as error:  # the function may rely on more than the annotations say
        logger.debug("cannot compute the key of a generated %s: %r", model.__name__, error)
        return None
    return KeySample("" if result is None else _checksum(result), tuple(sorted(used)))


def _is_stable(compute_key: Callable[[], bytes | None]) -> bool:
    """Return whether repeated calls give the same key."""
    first = compute_key()
    return all(compute_key() == first for _ in range(REPEATS))


def _checksum(value: bytes) -> str:
    return f"{crc32(value):08x}"


def _fields_of(model: type[Any]) -> list[tuple[str, str, Any]]:
    """Return the attribute, the name on the wire and the annotation of each field."""
    if issubclass(model, BaseModel):
        return [(name, each.serialization_alias or name, each.annotation) for name, each in model.model_fields.items()]

    hints = get_type_hints(model)
    if dataclasses.is_dataclass(model):
        return [(field.name, field.name, hints[field.name]) for field in dataclasses.fields(model)]

    names = zip(model.__struct_fields__, model.__struct_encode_fields__, strict=True)
    return [(attribute, name, hints[attribute]) for attribute, name in names]


def _construct(model: type[Any], values: Mapping[str, Any]) -> object:
    """Create a model without validation, which generated values would fail."""
    if issubclass(model, BaseModel):
        return model.model_construct(**values)
    if not dataclasses.is_dataclass(model):
        return model(**values)

    instance = object.__new__(model)
    for name, value in values.items():
        object.__setattr__(instance, name, value)
    return instance


def _generate(hint: Any, path: tuple[str, ...], variant: int) -> object:
    origin = get_origin(hint)
    if origin in (Annotated, Union, UnionType):
        return _generate(next(member for member in get_args(hint) if member is not NoneType), path, variant)
    if (aliased := getattr(hint, "__supertype__", None) or getattr(hint, "__value__", None)) is not None:
        return _generate(aliased, path, variant)

    is_class = origin is None and isinstance(hint, type)
    if origin is Literal or (is_class and issubclass(hint, Enum)):
        choices = sorted(get_args(hint) or hint, key=repr)
        return choices[variant % len(choices)]
    if is_class and hint in SCALARS:
        return SCALARS[hint](crc32(".".join(path).encode()) + variant)

    is_model = is_class and (
        issubclass(hint, BaseModel) or dataclasses.is_dataclass(hint) or hasattr(hint, "__struct_fields__")
    )
    if not is_model or len(path) >= MAX_DEPTH:
        return _Unavailable()

    values = {attribute: _generate(inner, (*path, name), variant) for attribute, name, inner in _fields_of(hint)}
    return _construct(hint, values)
