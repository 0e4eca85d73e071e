"""Detects data that a model would lose in a JSON round trip."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterator, Mapping
from dataclasses import fields, is_dataclass
from decimal import Decimal
from typing import Any

from pydantic import BaseModel, Secret, SecretBytes, SecretStr

__all__ = ["Traits", "first_loss", "is_equal", "is_non_finite", "schema_nodes", "values_in"]

RISKY_TYPES = frozenset({"json", "generator", "callable", "union"})
"""`Json` does not read what it writes, and a union may read a value as a different member."""
RISKY_SETTINGS = frozenset({"serialization_exclude", "ser_json_bytes", "ser_json_temporal", "ser_json_timedelta"})
MUST_BE_EQUAL = (bytes, Secret, SecretBytes, SecretStr)
"""Values of other types may change, because the serializer of a field may round or shorten them on purpose."""


class Traits:
    """What a model can lose in a JSON round trip, derived from its pydantic core schema.

    Attributes:
        plain: True if it can only lose NaN, infinity, and fields that a subclass adds.
        floats: True if a field can hold NaN or infinity, which JSON cannot represent.
        unbounded: True if values can be nested to any depth.
        classes: The model's class, and the model classes and dataclasses in its fields.
    """

    def __init__(self, schema: Mapping[str, Any]) -> None:
        nodes = list(schema_nodes(schema))
        types = {node["type"] for node in nodes if isinstance(node.get("type"), str)}
        extra = {node.get("extra_fields_behavior") for node in nodes}
        has_extra_fields = "allow" in extra or ("forbid" in extra and "computed-field" in types)

        self.plain = not (has_extra_fields or types & RISKY_TYPES or any(map(_is_risky, nodes)))
        self.floats = bool(types & {"float", "any"})
        self.unbounded = bool(types & {"any", "definition-ref"})
        self.classes = {node["cls"] for node in nodes if node.get("type") in ("model", "dataclass")}


def schema_nodes(schema: object) -> Iterator[Mapping[str, Any]]:
    """Yield all mappings in a pydantic core schema, at any depth."""
    if isinstance(schema, Mapping):  # the schema of a model with defer_build is not a dict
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
    """Return whether a field is written under a name that is not read, or two fields are read from the same name.

    Args:
        named: The schema of each field by name. For anything but a dict, the result is False.
    """
    if not isinstance(named, dict):
        return False

    seen: set[str] = set()
    for name, field in named.items():
        alias = field.get("validation_alias", name)
        read = {name, alias} if isinstance(alias, str) else {name, *(path[0] for path in alias)}
        if field.get("serialization_alias", name) not in read or not seen.isdisjoint(read):
            return True
        seen |= read
    return False


def first_loss(sent: object, received: object) -> str | None:
    """Compare a value with the result of its JSON round trip. A rounded number does not count as a loss.

    Returns:
        The path of the first lost value, such as `lines.0.price`, an empty string if the whole value was lost, or None
        if nothing was lost.
    """
    if isinstance(sent, MUST_BE_EQUAL):
        return None if sent == received else ""
    if received is None or (isinstance(received, BaseModel) and not isinstance(sent, type(received))):
        return None if sent is None else ""
    if isinstance(sent, BaseModel) and not isinstance(received, BaseModel):
        return None  # a field of type Any reads a model as a dict

    declared = type(sent).model_fields if isinstance(sent, BaseModel) else {}
    received_parts = _parts(received)
    for name, value in _parts(sent).items():
        excluded = name in declared and declared[name].exclude
        lost = name not in received_parts or (excluded and value != received_parts[name])
        path = "" if lost else first_loss(value, received_parts[name])
        if path is not None:
            return f"{name}.{path}".removesuffix(".")
    return None


def _parts(value: object) -> Mapping[Any, object]:
    """Return the fields of a model or dataclass by name, or the values in a list or dict by position."""
    if isinstance(value, BaseModel):
        return dict(value)
    if is_dataclass(value):
        return {field.name: getattr(value, field.name) for field in fields(value)}
    if isinstance(value, Mapping):
        return dict(enumerate(value.values()))  # JSON converts the keys to strings
    return dict(enumerate(value)) if isinstance(value, list | tuple) else {}


def is_equal(written: object, read: object) -> bool:
    """Return whether two values are certainly equal. After False, the caller compares them in another way."""
    try:
        return bool(written == read)
    except Exception:  # an array or a tensor has no truth value, and a signaling NaN cannot be compared
        return False


def is_non_finite(value: object) -> bool:
    """Return whether a value is NaN or infinite."""
    if isinstance(value, Decimal):
        return not value.is_finite()
    return isinstance(value, float) and not math.isfinite(value)


def values_in(value: object) -> Iterator[object]:
    """Yield a value, and everything in its fields and items at any depth."""
    yield value

    if isinstance(value, BaseModel):
        value = dict(value)
    elif is_dataclass(value):
        value = [getattr(value, field.name, None) for field in fields(value)]
    elif hasattr(value, "__struct_fields__"):
        value = [getattr(value, name, None) for name in value.__struct_fields__]

    if isinstance(value, Mapping):
        value = list(value.values())
    if isinstance(value, list | tuple | set | frozenset | deque):
        for item in value:
            yield from values_in(item)
