"""Finds the parts of a pydantic core schema that apply to a position in a JSON document."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from functools import cached_property
from typing import Any

from reliamq.topics.round_trip import schema_nodes

__all__ = ["Position"]

Schema = Mapping[str, Any]

PREPROCESSORS = frozenset({"function-before", "function-wrap", "function-plain"})
WRAPPED_SCHEMA_KEYS = ("schema", "lax_schema", "json_schema", "arguments_schema")
ALIAS_PATH = "alias-path"
"""The type of a synthetic schema for the remaining steps of an `AliasPath`."""
MAX_CACHED_CHILDREN = 256


class Position:
    """The schemas that may validate the value at one position in a document. A union contributes several.

    Attributes:
        types: The core schema types, without wrappers. Empty if the model declares nothing here.
        is_preprocessed: Whether user code receives the raw value, or a value that contains it, before pydantic does.
    """

    def __init__(self, schemas: Sequence[Schema], definitions: Mapping[str, Schema], *, is_preprocessed: bool) -> None:
        self._definitions = definitions
        self._children: dict[tuple[str | int, int], Position] = {}
        self.is_preprocessed = is_preprocessed

        self._schemas = [inner for schema in schemas for inner in self._unwrap(schema, frozenset())]
        self.types = frozenset(schema["type"] for schema in self._schemas)

    @classmethod
    def root(cls, schema: Schema) -> Position:
        """Return the position of the whole document."""
        definitions = {node["ref"]: node for node in schema_nodes(schema) if isinstance(node.get("ref"), str)}
        return cls([schema], definitions, is_preprocessed=False)

    def child(self, key: str | int, length: int = 0) -> Position:
        """Return the position of an object's member, or of an item in an array of the given length."""
        if not self._schemas:
            return self

        if isinstance(key, int) and not self._depends_on_index:
            key = 0
            length = 0

        position = self._children.get((key, length))
        if position is None:
            schemas = [child for schema in self._schemas for child in _child_schemas(schema, key, length)]
            position = Position(schemas, self._definitions, is_preprocessed=self.is_preprocessed)
            if len(self._children) < MAX_CACHED_CHILDREN:
                self._children[key, length] = position
        return position

    @cached_property
    def embedded(self) -> Position:
        """The position of the document inside the string of a `Json[...]` field."""
        schemas = [schema["schema"] for schema in self._schemas if schema["type"] == "json" and schema.get("schema")]
        return Position(schemas, self._definitions, is_preprocessed=self.is_preprocessed)

    @cached_property
    def _depends_on_index(self) -> bool:
        return not self.types <= {"list", "set", "frozenset"}

    def _unwrap(self, schema: Schema, visited: frozenset[str]) -> Iterator[Schema]:
        kind = schema["type"]
        if kind in PREPROCESSORS or schema.get("custom_init"):
            self.is_preprocessed = True

        if kind == "definition-ref":
            reference = schema["schema_ref"]
            if reference not in visited and reference in self._definitions:
                yield from self._unwrap(self._definitions[reference], visited | {reference})
        elif kind in ("json", ALIAS_PATH):
            yield schema
        elif wrapped := _wrapped_schemas(schema):
            for inner in wrapped:
                yield from self._unwrap(inner, visited)
        elif kind != "function-plain":
            yield schema


def _wrapped_schemas(schema: Schema) -> Sequence[Schema]:
    """Return the schemas to which a schema passes its whole input."""
    choices = schema.get("choices", ())
    if isinstance(choices, Mapping):
        return [choice for choice in choices.values() if isinstance(choice, Mapping)]

    if choices:
        return [choice[0] if isinstance(choice, tuple) else choice for choice in choices]

    if schema["type"] == "chain":
        return [schema["steps"][0]]

    return [schema[key] for key in WRAPPED_SCHEMA_KEYS if isinstance(schema.get(key), Mapping)]


def _child_schemas(schema: Schema, key: str | int, length: int) -> Sequence[Schema]:
    if schema["type"] == ALIAS_PATH:
        return _follow_path(schema["path"], schema["schema"], key, length)

    fields = schema.get("fields", schema.get("arguments_schema"))
    if fields is not None:
        return _field_schemas(schema, fields, key)

    inner = schema.get("values_schema" if isinstance(key, str) else "items_schema")
    if isinstance(inner, list) and isinstance(key, int):  # a tuple, whose last schema may repeat
        return inner[key : key + 1] or inner[-1:]

    return [inner] if isinstance(inner, Mapping) else []


def _field_schemas(schema: Schema, fields: Any, key: str | int) -> Sequence[Schema]:
    if not isinstance(fields, Mapping):
        fields = {field["name"]: field for field in fields}

    if isinstance(key, int):  # a named tuple
        return [field["schema"] for field in list(fields.values())[key : key + 1]]

    found: list[Schema] = []
    for name, field in fields.items():
        for path in [[name], *_alias_paths(field.get("validation_alias"))]:
            found += _follow_path(path, field["schema"], key, 0)

    if not found and schema.get("extras_schema"):
        return [schema["extras_schema"]]
    return found


def _alias_paths(alias: Any) -> Sequence[Sequence[str | int]]:
    if not alias:
        return []
    if isinstance(alias, str):
        return [[alias]]
    return list(alias) if isinstance(alias[0], list) else [alias]


def _follow_path(path: Sequence[str | int], target: Schema, key: str | int, length: int) -> Sequence[Schema]:
    step, *remaining = path
    if isinstance(step, int) and step < 0:
        step += length

    if step != key:
        return []
    return [{"type": ALIAS_PATH, "path": remaining, "schema": target}] if remaining else [target]
