"""Parses Avro schemas, and resolves their references."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property, partial
from typing import Any

import fastavro
from fastavro.schema import SchemaParseException, UnknownType

from reliamq.serializers.avro.logical import mark_invalid_decimal
from reliamq.serializers.schema_registry import Reference, Schema
from reliamq.serializers.schema_registry.limits import MAX_SCHEMA_BYTES

__all__ = ["AvroType", "kind_of", "name_of", "parse", "self_contained", "with_references"]

MAX_SCHEMA_DEPTH = 100
MAX_BARE_REFERENCES = 100
MAX_UNION_FIELDS = 100_000
NAMED_KINDS = ("record", "error", "enum", "fixed")
PRIMITIVE_KINDS = ("null", "boolean", "int", "long", "float", "double", "bytes", "string")
RESERVED_NAMES = frozenset({*PRIMITIVE_KINDS, *NAMED_KINDS, "array", "map", "union", "error_union", "request"})
"""A reference to a type with such a name would be mistaken for the built-in one."""
STRING_OR_COMMENT = re.compile(r'("(?:[^"\\]|\\.)*+"?)|//[^\n]*|/\*.*?\*/|(/\*.*)', re.DOTALL)
"""Its groups match what must stay: a string, and a comment without an end."""
INVALID_SCHEMA = (SchemaParseException, ValueError, TypeError, LookupError, AttributeError, ArithmeticError)
"""What fastavro raises for a malformed schema."""


@dataclass(frozen=True, eq=False)
class AvroType:
    """A parsed schema without references to other schemas.

    Attributes:
        schema: The schema in fastavro's form.
        named: The definition of each record, enum and fixed type in it, by full name.
    """

    schema: Any
    named: Mapping[str, Any]

    @cached_property
    def name(self) -> str:
        """The full name of a named type, or else its kind, such as `string`."""
        return name_of(self.schema)

    def resolve(self, schema: Any) -> Any:
        """Return the definition that a name refers to, and any other part of the schema unchanged."""
        return self.named.get(schema, schema) if isinstance(schema, str) else schema

    def with_only(self, field: Any) -> AvroType:
        """Return a record that consists of one field from anywhere in this schema."""
        return _standalone({"type": "record", "name": "reliamq.Field", "fields": [field]}, self.named)


def name_of(schema: Any) -> str:
    """Return the full name of a named type, or else its kind."""
    kind = kind_of(schema)
    return str(schema["name"]) if kind in NAMED_KINDS else kind


def kind_of(schema: Any) -> str:
    """Return `union`, the `type` of a schema, or the name by which it refers to a type."""
    if isinstance(schema, list):
        return "union"
    return schema["type"] if isinstance(schema, dict) else schema  # type: ignore[no-any-return]


def parse(schema: Schema, *, is_writer: bool = False) -> AvroType | list[AvroType]:
    """Parse a schema with its references. For a union, return its branches.

    The defaults in a writer's schema are ignored. Reading does not need them, and other libraries allow invalid ones.

    Raises:
        ValueError: The schema is invalid or exceeds a limit.
    """
    named: dict[str, Any] = {}
    parsed = _parse_with_references(schema, named, set(), is_writer)
    try:
        if isinstance(parsed, list):
            return _branches(parsed, named)
        return _standalone(parsed, named)
    except (*INVALID_SCHEMA, RecursionError) as error:
        raise ValueError(str(error) or repr(error)) from error


def self_contained(schema: Schema) -> Any:
    """Return a valid schema as JSON values, with the types of its references defined in place."""
    named: dict[str, Any] = {}
    return _inline(_parse_with_references(schema, named, set()), named, set(), 0)


def with_references(text: str, available: Mapping[str, Schema]) -> Schema:
    """Return a schema with a reference for each type that it takes from another schema.

    Comments are removed, because only Java's parser accepts them.

    Args:
        text: The schema.
        available: The schemas that it may refer to, by subject.

    Raises:
        ValueError: The schema is invalid, or uses a type that none of the schemas defines.
    """
    named: dict[str, Any] = {}
    visited: set[str] = set()
    subject_by_name: dict[str, str] = {}
    for subject, schema in available.items():
        _parse_with_references(schema, named, visited)
        subject_by_name = dict.fromkeys(named, subject) | subject_by_name

    used = [node for node in _nodes_of(_parse_text(text, named)) if isinstance(node, str)]
    subjects = dict.fromkeys(subject_by_name[name] for name in used if name in subject_by_name)

    references = []
    for subject in subjects:
        name = next(name for name, owner in subject_by_name.items() if owner == subject)
        references.append(Reference(name, subject, available[subject]))
    return Schema("AVRO", _without_comments(text).strip(), tuple(references))


def _parse_with_references(schema: Schema, named: dict[str, Any], visited: set[str], is_writer: bool = False) -> Any:
    """Parse a schema after its references. `visited` has the texts that are in `named` already."""
    if schema.kind != "AVRO":
        raise ValueError(f"it is a {schema.kind} schema, not an Avro schema")

    for reference in schema.references:
        if reference.schema.text not in visited:
            _parse_with_references(reference.schema, named, visited, is_writer)

    visited.add(schema.text)
    return _parse_text(schema.text, named, is_writer)


def _parse_text(text: str, named: dict[str, Any], is_writer: bool = False) -> Any:
    if len(text) > MAX_SCHEMA_BYTES:
        raise ValueError(f"it is larger than {MAX_SCHEMA_BYTES >> 20} MiB")

    try:
        document = json.loads(_without_comments(text), object_hook=partial(_normalize, is_writer=is_writer))
        return _parse_document(document, named)
    except json.JSONDecodeError as error:
        raise ValueError(f"it is not JSON: {error}") from error
    except UnknownType as error:
        name = repr(error.name["type"]) if isinstance(error.name, dict) else error.name
        raise ValueError(f"it uses type {name}, which neither it nor its references define") from error
    except RecursionError as error:
        raise ValueError(f"it is nested more than {MAX_SCHEMA_DEPTH} levels deep") from error
    except INVALID_SCHEMA as error:
        raise ValueError(f"{type(error).__name__}: {error}") from error


def _without_comments(text: str) -> str:
    """Replace comments with spaces, so that the positions in errors stay right."""
    return STRING_OR_COMMENT.sub(lambda match: match[1] or match[2] or re.sub(r"[^\n]", " ", match[0]), text)


def _normalize(node: dict[str, Any], *, is_writer: bool) -> dict[str, Any]:
    if node.get("type") in NAMED_KINDS and node.get("name", "") is None and node.keys() & {"fields", "symbols", "size"}:
        raise ValueError(f"the name of a {node['type']} is null")

    mark_invalid_decimal(node)
    if is_writer:
        node.pop("default", None)
    elif type(node.get("default")) is int and _is_annotated_float(node.get("type")):
        node["default"] = float(node["default"])  # fastavro would refuse 0 for 0.0
    return node


def _is_annotated_float(schema: object) -> bool:
    return isinstance(schema, dict) and schema.get("type") in ("float", "double")


def _parse_document(document: Any, named: dict[str, Any]) -> Any:
    """Parse with fastavro. As in Java, a name that its namespace lacks may refer to a type without a namespace."""
    bare_names: dict[str, str] = {}
    while True:
        try:
            parsed = fastavro.parse_schema(document, named)
        except UnknownType as error:
            name = str(error.name)
            bare_name = name.rpartition(".")[2]
            if bare_name not in named or name in bare_names or len(bare_names) >= MAX_BARE_REFERENCES:
                raise
            bare_names[name] = bare_name
            named[name] = named[bare_name]
        else:
            named.update({name: named[bare_name] for name, bare_name in bare_names.items()})
            return parsed


def _nodes_of(schema: Any) -> Iterator[Any]:
    """Yield each definition and each name of a type in a parsed schema."""
    remaining = [schema]
    while remaining:
        node = remaining.pop()
        if isinstance(node, list):
            remaining += reversed(node)
            continue

        yield node
        kind = node["type"] if isinstance(node, dict) else None
        if kind in ("record", "error"):
            remaining.append([field["type"] for field in node["fields"]])
        elif kind in ("array", "map"):
            remaining.append(node["items" if kind == "array" else "values"])


def _branches(union: list[Any], named: Mapping[str, Any]) -> list[AvroType]:
    """Return the branches of a union. Each gets a copy of the types that they share, so the total is limited."""
    branches = []
    size = 0
    for branch in union:
        branches.append(_standalone(branch, named))
        size += sum(1 + len(named_type.get("fields", ())) for named_type in branches[-1].named.values())
        if size > MAX_UNION_FIELDS:
            raise ValueError(f"the branches of its union have more than {MAX_UNION_FIELDS} fields")
    return branches


def _standalone(schema: Any, named: Mapping[str, Any]) -> AvroType:
    definition = _inline(schema, named, set(), 0)
    _check_types(definition)

    own_named: dict[str, Any] = {}
    return AvroType(_parse_document(definition, own_named), own_named)


def _inline(schema: Any, named: Mapping[str, Any], defined: set[str], depth: int) -> Any:
    """Return a copy of a parsed schema in which each named type is defined where it is first used."""
    if depth > MAX_SCHEMA_DEPTH:
        raise ValueError(f"it is nested more than {MAX_SCHEMA_DEPTH} levels deep")
    if isinstance(schema, list):
        return [_inline(branch, named, defined, depth + 1) for branch in schema]
    if isinstance(schema, str):
        return _inline(named[schema], named, defined, depth) if schema in named else schema

    kind = schema["type"]
    if kind in NAMED_KINDS:
        if schema["name"] in RESERVED_NAMES:
            raise ValueError(f"it defines a type with the reserved name '{schema['name']}'")
        if schema["name"] in defined:
            return schema["name"]
        defined.add(schema["name"])

    copy = {key: value for key, value in schema.items() if not key.startswith("__")}  # fastavro's own markers
    if kind in NAMED_KINDS and "." not in schema["name"] and any("." in name for name in defined):
        copy["namespace"] = ""  # it must not inherit that of an enclosing record

    if kind in ("record", "error"):
        copy["fields"] = [
            {**field, "type": _inline(field["type"], named, defined, depth + 1)} for field in schema["fields"]
        ]
    elif kind in ("array", "map"):
        key = "items" if kind == "array" else "values"
        copy[key] = _inline(schema[key], named, defined, depth + 1)
    return copy


def _check_types(definition: Any) -> None:
    """Check what fastavro does not."""
    for node in _nodes_of(definition):
        kind = kind_of(node)
        if kind == "fixed" and not (isinstance(node["size"], int) and node["size"] >= 0):
            raise ValueError(f"the size of {node['name']} is not a number of bytes")
        if kind == "enum" and not isinstance(node["symbols"], list):
            raise ValueError(f"the symbols of {node['name']} are not a list")

        if kind in ("record", "error"):
            names = {field["name"] for field in node["fields"] if isinstance(field["name"], str)}
            if len(names) < len(node["fields"]):
                raise ValueError(f"each field of {node['name']} needs a name of its own")
