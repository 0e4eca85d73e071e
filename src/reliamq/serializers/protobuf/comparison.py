"""Finds the fields that a class would read differently than they were written. Protobuf's parser reports none."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import NamedTuple

from reliamq.serializers.protobuf.schemas import Definitions, Field

__all__ = ["Difference", "differences", "renamed_field"]

SAME_ENCODING = (
    {"int32", "int64", "uint32", "uint64", "bool", "enum"},
    {"sint32", "sint64"},
    {"fixed32", "sfixed32"},
    {"fixed64", "sfixed64"},
)
LOSSLESS = {
    "bool": {"int32", "int64", "uint32", "uint64", "enum"},
    "enum": {"int32", "int64", "imported"},
    "int32": {"int64", "enum"},
    "uint32": {"int64", "uint64"},
    "sint32": {"sint64"},
    "string": {"bytes"},
    "bytes": {"string", "message", "imported"},
    "message": {"bytes", "imported"},
    "imported": {"bytes", "message", "enum"},
}
"""For each written type, the other types that read all its values, or fail with an error."""


class Difference(NamedTuple):
    """A field that the writer and the reader declare differently.

    Attributes:
        text: The description.
        is_compatible: Whether Protobuf permits the change, although some values do not survive it.
    """

    text: str
    is_compatible: bool


def differences(writer: Definitions, written: str, reader: Definitions, read: str) -> Iterator[Difference]:
    """Compare the message `written` with the message `read`, and likewise the messages in their fields."""
    pending = [(written, read)]
    seen = set(pending)

    while pending:
        written, read = pending.pop()
        theirs = writer.fields_of(written)
        ours = reader.fields_of(read)
        yield from _renumbered_fields(read, theirs, ours)

        for number in sorted(theirs.keys() & ours.keys()):
            yield from _changed_type(read, theirs[number], ours[number])

            nested = (theirs[number].type_name, ours[number].type_name)
            if nested not in seen:
                seen.add(nested)
                pending.append(nested)


def renamed_field(theirs: Mapping[int, Field], ours: Mapping[int, Field]) -> str | None:
    """Describe the first field number to which two messages give different names, apart from their spelling style."""
    for number in sorted(theirs.keys() & ours.keys()):
        if theirs[number].name.replace("_", "").lower() != ours[number].name.replace("_", "").lower():
            return f"field {number} is '{theirs[number].name}', not '{ours[number].name}'"
    return None


def _renumbered_fields(record: str, theirs: Mapping[int, Field], ours: Mapping[int, Field]) -> Iterator[Difference]:
    their_numbers = {field.name: number for number, field in theirs.items()}
    for number, field in ours.items():
        their_number = their_numbers.get(field.name, number)
        if their_number != number:
            # One side may have renamed a deprecated field, and given its name to a new one
            is_replaced = (number in theirs) != (their_number in ours)
            text = f"{record}.{field.name} is written as field {their_number}, but read as field {number}"
            yield Difference(text, is_compatible=is_replaced)


def _changed_type(record: str, theirs: Field, ours: Field) -> Iterator[Difference]:
    text = f"{record}.{ours.name} is written as {_declaration(theirs)}, but read as {_declaration(ours)}"
    if theirs.kind != ours.kind and ours.kind not in LOSSLESS.get(theirs.kind, ()):
        yield Difference(text, is_compatible=any({theirs.kind, ours.kind} <= kinds for kinds in SAME_ENCODING))

    if theirs.kind == ours.kind == "imported" and not ours.type_name.endswith(theirs.type_name):
        yield Difference(text, is_compatible=True)  # their fields are not available for a comparison

    if theirs.is_repeated and not ours.is_repeated:  # a packed list of numbers is ignored altogether
        yield Difference(text, is_compatible=theirs.kind in ("string", "bytes", "message", "imported"))


def _declaration(field: Field) -> str:
    return ("repeated " if field.is_repeated else "") + (field.type_name or field.kind)
