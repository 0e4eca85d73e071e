"""Decoded values that carry what their schema says about them, until it is known which field of a model gets them.

They subclass the plain types, so that an upcast can use them as usual, and keep or move them without losing the tag.
"""

from __future__ import annotations

from copy import copy
from typing import Any, NamedTuple

from reliamq.serializers.avro.logical import LogicalType
from reliamq.topics.reading.aliases import AliasedFields

__all__ = ["TAGGED_TYPES", "Branch", "Encoded", "Meaning", "Record", "Symbol"]


class Branch(NamedTuple):
    """The record or enum that was written in a union.

    Attributes:
        names: Its name and then its aliases, without namespaces.
        others: The names of the union's other branches.
        fields: The names of a record's fields.
    """

    names: tuple[str, ...]
    others: frozenset[str]
    fields: frozenset[str]


class Meaning(NamedTuple):
    """How to interpret a number or bytes.

    Attributes:
        written: The writer's logical type, or the reader's if the writer has none.
        expected: The reader's logical type.
        is_native: Whether the writer declares a type that is decoded even for an untyped field.
    """

    written: LogicalType
    expected: LogicalType | None
    is_native: bool


class Record(AliasedFields):
    branch: Branch | None = None

    def copy(self) -> Record:
        return copy(self)


class Symbol(str):
    branch: Branch


class Encoded:
    """A time or a decimal in its underlying type."""

    plain: Any
    meaning: Meaning


class _EncodedInt(Encoded, int):
    pass


class _EncodedFloat(Encoded, float):
    pass


class _EncodedBytes(Encoded, bytes):
    pass


TAGGED_TYPES: dict[type, Any] = {int: _EncodedInt, float: _EncodedFloat, bytes: _EncodedBytes}
