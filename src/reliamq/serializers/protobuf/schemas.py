"""Converts a generated file to a schema for the registry, and a schema to the definitions of its messages."""

from __future__ import annotations

import re
from base64 import b64decode, b64encode
from collections.abc import Iterator, Sequence
from functools import cache
from typing import Any, NamedTuple

from google.protobuf.descriptor_pb2 import DescriptorProto, FieldDescriptorProto, FileDescriptorProto
from google.protobuf.message import DecodeError

from reliamq.serializers.protobuf.source import TYPE_NAMES, parse_source
from reliamq.serializers.schema_registry import Reference, Schema

__all__ = ["Definitions", "Field", "Indexes", "definitions_of", "schema_of"]

BUILT_IN_FILES = ("google/protobuf/", "google/type/", "confluent/")
"""A registry knows these imports, so they are not references."""
BASE64 = re.compile(r"[A-Za-z0-9+/]+={0,2}")
Indexes = tuple[int, ...]


class Field(NamedTuple):
    """A field of a message.

    Attributes:
        name: Its name.
        kind: A scalar type such as `int64`, `enum`, `message`, or `imported` for an undefined enum or message.
        type_name: The full name of the enum or the message.
        is_repeated: Whether it is a list or a map.
    """

    name: str
    kind: str
    type_name: str
    is_repeated: bool


class Definitions:
    """The messages of a schema and its imports.

    Attributes:
        package: The package of the schema's own file.
        records: The full names that each list of message indexes may stand for. There are two if producers disagree:
            those that work from source text do not count the implicit nested message of a map, and the others do.

    Raises:
        ValueError: The schema is not valid Protobuf.
    """

    def __init__(self, schema: Schema) -> None:
        if schema.kind != "PROTOBUF":
            raise ValueError(f"its type is {schema.kind}, not PROTOBUF")

        self._files: dict[str, FileDescriptorProto] = {}
        self._messages: dict[str, DescriptorProto] = {}
        self._enums: set[str] = set()
        self._add(schema)

        # A file that only re-exports another one has the message indexes of that file
        while not self._files[schema.text].message_type and len(schema.references) == 1:
            schema = schema.references[0].schema

        self.package = self._files[schema.text].package
        self.records: dict[Indexes, set[str]] = {}
        for file in (self._files[schema.text], _parse(schema.text, implicit_types=False)):
            for indexes, name, message in _walk(file.message_type, (), file.package):
                if not message.options.map_entry:
                    self.records.setdefault(indexes, set()).add(name)

    def _add(self, schema: Schema) -> None:
        if schema.text in self._files:
            return

        file = _parse(schema.text)
        self._files[schema.text] = file
        self._enums.update(_join(file.package, enum.name) for enum in file.enum_type)
        for _, name, message in _walk(file.message_type, (), file.package):
            self._messages[name] = message
            self._enums.update(_join(name, enum.name) for enum in message.enum_type)

        for reference in schema.references:
            self._add(reference.schema)

    def defines(self, record: str) -> bool:
        return record in self._messages

    def fields_of(self, record: str) -> dict[int, Field]:
        """Return the fields of a message by number. A message from a built-in file has none."""
        fields = self._messages[record].field if record in self._messages else ()
        return {
            field.number: Field(field.name, *self._type_of(field, record), field.label == field.LABEL_REPEATED)
            for field in fields
        }

    def _type_of(self, field: FieldDescriptorProto, scope: str) -> tuple[str, str]:
        if not field.type_name:
            return TYPE_NAMES[field.type], ""

        scopes = [] if field.type_name.startswith(".") else scope.split(".")
        relative_name = field.type_name.removeprefix(".")
        for length in range(len(scopes), -1, -1):
            name = ".".join([*scopes[:length], relative_name])
            if name in self._messages:
                return "message", name
            if name in self._enums:
                return "enum", name
        return "imported", relative_name


@cache
def schema_of(file: Any) -> Schema:
    """Return the schema of a generated file's descriptor."""
    imports = [imported for imported in file.dependencies if not imported.name.startswith(BUILT_IN_FILES)]
    references = tuple(Reference(imported.name, imported.name, schema_of(imported)) for imported in imports)
    return Schema("PROTOBUF", b64encode(file.serialized_pb).decode(), references)


@cache
def definitions_of(file: Any) -> Definitions:
    """Return the definitions of a generated file's descriptor."""
    return Definitions(schema_of(file))


def _parse(text: str, *, implicit_types: bool = True) -> FileDescriptorProto:
    if not BASE64.fullmatch(text):
        return parse_source(text, implicit_types=implicit_types)

    try:
        return FileDescriptorProto.FromString(b64decode(text))
    except DecodeError as error:
        raise ValueError(str(error)) from error


def _walk(
    messages: Sequence[DescriptorProto], path: Indexes, scope: str
) -> Iterator[tuple[Indexes, str, DescriptorProto]]:
    for index, message in enumerate(messages):
        name = _join(scope, message.name)
        yield (*path, index), name, message
        yield from _walk(message.nested_type, (*path, index), name)


def _join(scope: str, name: str) -> str:
    return f"{scope}.{name}" if scope else name
