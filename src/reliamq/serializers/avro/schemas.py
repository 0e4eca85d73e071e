"""Parses Avro schemas, and resolves their references."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property
from io import BytesIO
from typing import Any

import fastavro
from fastavro.schema import SchemaParseException, UnknownType

from reliamq.schema_registry import Reference, Schema
from reliamq.schema_registry.limits import MAX_SCHEMA_BYTES

__all__ = ["AvroType", "kind_of", "parse", "self_contained", "with_references"]

MAX_SCHEMA_DEPTH = 100
MAX_DECIMAL_DIGITS = 1000
MAX_UNION_FIELDS = 100_000
NAMED_KINDS = ("record", "error", "enum", "fixed")
PRIMITIVE_KINDS = ("null", "boolean", "int", "long", "float", "double", "bytes", "string")
RESERVED_NAMES = frozenset({*PRIMITIVE_KINDS, *NAMED_KINDS, "array", "map", "union", "error_union", "request"})
"""fastavro would read a type with such a name as the built-in one, and so not as `bounds` has checked it."""
LOGICAL_TYPES = {
    ("int", "date"),
    ("int", "time-millis"),
    ("long", "time-micros"),
    ("long", "timestamp-millis"),
    ("long", "timestamp-micros"),
    ("long", "local-timestamp-millis"),
    ("long", "local-timestamp-micros"),
    ("bytes", "decimal"),
    ("fixed", "decimal"),
}
"""Others are read as their underlying type. A `uuid` can then fill a `str` field as well as a `UUID` field."""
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
        kind = kind_of(self.schema)
        return str(self.schema["name"]) if kind in NAMED_KINDS else kind

    @property
    def aliases(self) -> list[str]:
        """The former full names of a record."""
        namespace, dot, _ = self.name.rpartition(".")
        return [alias if "." in alias else f"{namespace}{dot}{alias}" for alias in self.schema.get("aliases", ())]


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
    return Schema("AVRO", text, tuple(references))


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
        return fastavro.parse_schema(json.loads(text, object_hook=_without_default if is_writer else None), named)
    except json.JSONDecodeError as error:
        raise ValueError(f"it is not JSON: {error}") from error
    except UnknownType as error:
        raise ValueError(f"it uses type {error}, which neither it nor its references define") from error
    except RecursionError as error:
        raise ValueError(f"it is nested more than {MAX_SCHEMA_DEPTH} levels deep") from error
    except INVALID_SCHEMA as error:
        raise ValueError(f"{type(error).__name__}: {error}") from error


def _without_default(node: dict[str, Any]) -> dict[str, Any]:
    node.pop("default", None)
    return node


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
    parsed = fastavro.parse_schema(definition, own_named)

    for named_type in own_named.values():
        for field in named_type.get("fields", ()):
            if "default" in field:
                field["default"] = _default_value(field, own_named)
    return AvroType(parsed, own_named)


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
    if kind in ("record", "error"):
        copy["fields"] = [
            {**field, "type": _inline(field["type"], named, defined, depth + 1)} for field in schema["fields"]
        ]
    elif kind in ("array", "map"):
        key = "items" if kind == "array" else "values"
        copy[key] = _inline(schema[key], named, defined, depth + 1)
    return copy


def _check_types(definition: Any) -> None:
    """Check what fastavro does not, and remove the logical types that are read as their underlying type."""
    for node in _nodes_of(definition):
        if isinstance(node, str):
            continue

        if (node["type"], node.get("logicalType")) not in LOGICAL_TYPES:
            node.pop("logicalType", None)
        elif node["logicalType"] == "decimal" and not 0 < node.get("precision", 0) <= MAX_DECIMAL_DIGITS:
            raise ValueError(f"the precision of a decimal must be 1 to {MAX_DECIMAL_DIGITS}")

        if node["type"] == "fixed" and not (isinstance(node["size"], int) and node["size"] >= 0):
            raise ValueError(f"the size of {node['name']} is not a number of bytes")


def _default_value(field: Mapping[str, Any], named: Mapping[str, Any]) -> Any:
    """Return a field's default as a reader would decode it. fastavro ignores the logical type of a default."""
    default = field["default"]
    schema = field["type"][0] if isinstance(field["type"], list) else field["type"]
    if isinstance(schema, str):
        schema = named.get(schema, schema)

    if kind_of(schema) in ("bytes", "fixed") and isinstance(default, str):
        default = default.encode("latin-1")
    if not isinstance(schema, dict) or "logicalType" not in schema or not isinstance(default, int | bytes):
        return default

    encoded = BytesIO()
    fastavro.schemaless_writer(encoded, schema, default)
    return fastavro.schemaless_reader(BytesIO(encoded.getvalue()), schema, None)
