"""Finds the parts of a pydantic core schema that apply to a position in a parsed body."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from functools import cached_property, lru_cache
from typing import Any

from pydantic_core import SchemaValidator

from reliamq.topics.models.classes import core_schema_of
from reliamq.topics.models.round_trip import schema_nodes

__all__ = ["TIME_TYPES", "Member", "Position"]

Schema = Mapping[str, Any]

PREPROCESSORS = frozenset({"function-before", "function-wrap", "function-plain"})
WRAPPED_SCHEMA_KEYS = ("schema", "lax_schema", "json_schema", "arguments_schema")
ALIAS_PATH = "alias-path"
"""The type of a synthetic schema for the remaining steps of an `AliasPath`."""
MAX_CACHED_CHILDREN = 256
TIME_TYPES = frozenset({"datetime", "date", "time", "timedelta"})


class Position:
    """The schemas that may validate the value at one position in a document. A union contributes several.

    Attributes:
        types: The core schema types, without wrappers. Empty if the model declares nothing here.
        is_preprocessed: Whether user code receives the raw value, or a value that contains it, before pydantic does.
        is_discriminated: Whether a discriminator chooses among the members.
        members: The models, dataclasses and structs that the value may become.
    """

    def __init__(self, schemas: Sequence[Schema], definitions: Mapping[str, Schema], *, is_preprocessed: bool) -> None:
        self._given = schemas  # keeps the ids in `_shared` valid
        self._definitions = definitions
        self._shared: dict[tuple[object, ...], Position] = {}
        self._children: dict[tuple[str | int, int], Position] = {}
        self.is_preprocessed = is_preprocessed
        self.is_discriminated = False
        self.members: list[Member] = []

        unique = {_identity(inner): inner for schema in schemas for inner in self._unwrap(schema, frozenset())}
        self._schemas = list(unique.values())
        self.types = frozenset(schema["type"] for schema in self._schemas)

    @classmethod
    def root(cls, schema: Schema) -> Position:
        """Return the position of the whole document."""
        definitions = {node["ref"]: node for node in schema_nodes(schema) if isinstance(node.get("ref"), str)}
        return cls([schema], definitions, is_preprocessed=False)

    @staticmethod
    @lru_cache(maxsize=1024)
    def of(model: type) -> Position:
        """Return the position of a whole body. Call it on first use, when forward references can be resolved."""
        return Position.root(core_schema_of(model))

    def unions(self, schema: Schema) -> Iterator[Position]:
        """Yield the position of each union without a discriminator in this root's schema."""
        for node in schema_nodes(schema):
            if node.get("type") == "union":
                yield Position([node], self._definitions, is_preprocessed=False)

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
            position = self.derive(schemas)
            if len(self._children) < MAX_CACHED_CHILDREN:
                self._children[key, length] = position
        return position

    def derive(self, schemas: Sequence[Schema]) -> Position:
        """Return a position at or below this one. Equal ones are shared, so a recursive model has finitely many."""
        key = (self.is_preprocessed, *map(_identity, schemas))
        position = self._shared.get(key)
        if position is None:
            position = Position(schemas, self._definitions, is_preprocessed=self.is_preprocessed)
            position._shared = self._shared
            self._shared[key] = position
        return position

    @cached_property
    def embedded(self) -> Position:
        """The position of the document inside the string of a `Json[...]` field."""
        schemas = [schema["schema"] for schema in self._schemas if schema["type"] == "json" and schema.get("schema")]
        return Position(schemas, self._definitions, is_preprocessed=self.is_preprocessed)

    @cached_property
    def field_names(self) -> list[tuple[str, ...]]:
        """The name of each field of an object here, followed by the other names under which it is read."""
        return [
            (name, *(str(path[0]) for path in _alias_paths(field.get("validation_alias"))))
            for schema in self._schemas
            for name, field in _by_name(schema.get("fields", {})).items()
        ]

    @cached_property
    def attributes(self) -> dict[str, str]:
        """The name in Python for each name under which a field is read. A struct does not read the former."""
        fields = [field for schema in self._schemas for field in _by_name(schema.get("fields", {})).values()]
        return {
            name: (field.get("metadata") or {}).get("reliamq_attribute", names[0])
            for field, names in zip(fields, self.field_names, strict=True)
            for name in names
        }

    @cached_property
    def computed_names(self) -> set[str]:
        """The names and aliases of the computed fields, which are written but never read."""
        fields = [field for schema in self._schemas for field in schema.get("computed_fields", ())]
        return {field[key] for field in fields for key in ("property_name", "alias") if key in field}

    def has_required_fields(self, fields: Mapping[str, Any]) -> bool:
        """Return whether an object has each field that has no default."""
        declared = [field for schema in self._schemas for field in _by_name(schema.get("fields", {})).values()]
        return all(
            field["schema"]["type"] == "default" or not fields.keys().isdisjoint(names)
            for field, names in zip(declared, self.field_names, strict=True)
        )

    @cached_property
    def enum_members(self) -> list[Any]:
        return [member for schema in self._schemas if schema["type"] == "enum" for member in schema["members"]]

    @cached_property
    def literals(self) -> list[Any]:
        """The only values that are allowed here. Empty unless the type is a `Literal`."""
        schemas = self._schemas if self.types == {"literal"} and not self.is_preprocessed else ()
        return [getattr(value, "value", value) for schema in schemas for value in schema["expected"]]

    @cached_property
    def is_naive(self) -> bool:
        """Whether a datetime must not have a time zone."""
        return any(schema.get("tz_constraint") == "naive" for schema in self._schemas)

    @cached_property
    def _depends_on_index(self) -> bool:
        return not self.types <= {"list", "set", "frozenset"}

    def _unwrap(self, schema: Schema, visited: frozenset[str]) -> Iterator[Schema]:
        kind = schema["type"]
        if kind in PREPROCESSORS or schema.get("custom_init"):
            self.is_preprocessed = True
        if kind == "tagged-union":
            self.is_discriminated = True

        is_class = kind in ("model", "dataclass") and not schema.get("root_model")
        is_class = is_class or "reliamq_class" in (schema.get("metadata") or ())
        if is_class and all(member.cls is not schema["cls"] for member in self.members):
            self.members.append(Member(schema, self._definitions, self))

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


class Member:
    """A model, a dataclass or a struct at a position.

    Attributes:
        cls: The class.
        names: Its name and its title.
        origin: The class without its type arguments.
        rebuilds_instances: Whether it validates an instance again, or accepts instances of other classes.
    """

    def __init__(self, schema: Schema, definitions: Mapping[str, Schema], parent: Position) -> None:
        self._schema = schema
        self._definitions = definitions
        self._parent = parent

        config = schema.get("config", {})
        self.cls: type = schema["cls"]
        self.names = {self.cls.__name__, config.get("title") if schema["type"] == "model" else None} - {None}
        self.origin: type = schema.get("generic_origin") or self.cls
        self.rebuilds_instances = bool(config.get("from_attributes")) or config.get("revalidate_instances") == "always"

    @cached_property
    def position(self) -> Position:
        """The same position without the other members."""
        return self._parent.derive([self._schema])

    @cached_property
    def validator(self) -> SchemaValidator:
        """Creates an instance. Model validators in "after" or "wrap" mode run later, when the parent gets it."""
        schema = {"type": "definitions", "schema": self._schema, "definitions": list(self._definitions.values())}
        return SchemaValidator(schema)

    @cached_property
    def literals(self) -> dict[str, list[Any]]:
        """The allowed values of each `Literal` field."""
        alone = Position([self._schema], self._definitions, is_preprocessed=False)
        return {name: values for names in alone.field_names for name in names if (values := alone.child(name).literals)}

    def count_fields(self, fields: Mapping[str, Any]) -> int:
        """Return how many of its fields an object has."""
        return sum(not fields.keys().isdisjoint(names) for names in self.position.field_names)

    def allows_literals(self, fields: Mapping[str, Any]) -> bool:
        return all(fields.get(name) is None or fields[name] in values for name, values in self.literals.items())


def _identity(schema: Schema) -> object:
    return (*schema["path"], id(schema["schema"])) if schema["type"] == ALIAS_PATH else id(schema)


def _by_name(fields: Any) -> Mapping[str, Any]:
    return fields if isinstance(fields, Mapping) else {field["name"]: field for field in fields}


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
    fields = _by_name(fields)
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
