"""Finds out whether a model would lose something if it were written as JSON and read again."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import fields, is_dataclass
from typing import Any

from pydantic import BaseModel, Secret, SecretBytes, SecretStr

__all__ = ["Traits", "first_loss", "schema_nodes"]

RISKY_TYPES = frozenset({"json", "generator", "callable", "union"})
"""`Json` does not read what it writes, and a union may read a value as another of its members."""
RISKY_SETTINGS = frozenset({"serialization_exclude", "ser_json_bytes", "ser_json_temporal", "ser_json_timedelta"})
MUST_BE_EQUAL = (bytes, Secret, SecretBytes, SecretStr)
"""Values of other types may change, because the serializer of a field may round or shorten them on purpose."""


class Traits:
    """Says what a model may lose when it is written as JSON.  schema: the core schema that pydantic has made for it.

    plain: True if it can lose nothing but NaN, infinity, and fields that only a subclass has.
    floats: True if a field can hold NaN or infinity, which JSON does not have.
    unbounded: True if values can be nested to any depth.
    classes: the class of the model, and those of the models and dataclasses in its fields.
    """

    def __init__(self, schema: Mapping[str, Any]) -> None:
        nodes = list(schema_nodes(schema))
        types = {node["type"] for node in nodes if isinstance(node.get("type"), str)}
        extra = {node.get("extra_fields_behavior") for node in nodes}
        refused = "allow" in extra or ("forbid" in extra and "computed-field" in types)
        self.plain = not (refused or types & RISKY_TYPES or any(map(_is_risky, nodes)))
        self.floats = bool(types & {"float", "any"})
        self.unbounded = bool(types & {"any", "definition-ref"})
        self.classes = {node["cls"] for node in nodes if node.get("type") in ("model", "dataclass")}


def schema_nodes(schema: object) -> Iterator[Mapping[str, Any]]:
    """Yield all mappings in a core schema of pydantic, at any depth."""
    if isinstance(schema, Mapping):  # the schema of a model with defer_build is no dict
        yield schema
        # Default values and metadata may hold anything. A mapping of fields may use the same names for schemas.
        skipped = ("default", "metadata", "expected") if isinstance(schema.get("type"), str) else ()
        schema = [part for name, part in schema.items() if name not in skipped]
    if isinstance(schema, list | tuple):
        for part in schema:
            yield from schema_nodes(part)


def _is_risky(node: Mapping[str, Any]) -> bool:
    serializer = node.get("serialization")
    by_function = isinstance(serializer, dict) and str(serializer.get("type")).startswith("function")
    return by_function or not RISKY_SETTINGS.isdisjoint(node) or _names_clash(node.get("fields"))


def _names_clash(named: object) -> bool:
    """Return whether a field's name in the JSON cannot be read back, or two fields are read from the same name.

    named: a dict from each field's name to its schema.  If it is not a dict, the answer is False.
    """
    seen: set[str] = set()
    for name, field in named.items() if isinstance(named, dict) else ():
        alias = field.get("validation_alias", name)
        read = {name, alias} if isinstance(alias, str) else {name, *(path[0] for path in alias)}
        if field.get("serialization_alias", name) not in read or not seen.isdisjoint(read):
            return True
        seen |= read
    return False


def first_loss(sent: object, got: object) -> str | None:
    """Compare a value with what was read from its JSON, and return the path of the first loss; None: nothing is lost.

    A path looks like `lines.0.price`.  It is empty if the whole value is lost.  A rounded number is not lost.
    """
    if isinstance(sent, MUST_BE_EQUAL):
        return None if sent == got else ""
    if got is None or (isinstance(got, BaseModel) and not isinstance(sent, type(got))):
        return None if sent is None else ""
    if isinstance(sent, BaseModel) and not isinstance(got, BaseModel):
        return None  # a field of type Any reads a model as a dict
    declared = type(sent).model_fields if isinstance(sent, BaseModel) else {}
    theirs = _parts(got)
    for name, value in _parts(sent).items():
        left_out = name in declared and declared[name].exclude
        lost = name not in theirs or (left_out and value != theirs[name])
        place = "" if lost else first_loss(value, theirs[name])
        if place is not None:
            return f"{name}.{place}".removesuffix(".")
    return None


def _parts(value: object) -> Mapping[Any, object]:
    """Return the fields of a model or dataclass by name, or the values in a list or dict by position."""
    if isinstance(value, BaseModel):
        return dict(value)
    if is_dataclass(value):
        return {field.name: getattr(value, field.name) for field in fields(value)}
    if isinstance(value, Mapping):
        return dict(enumerate(value.values()))  # JSON makes text of the keys
    return dict(enumerate(value)) if isinstance(value, list | tuple) else {}
