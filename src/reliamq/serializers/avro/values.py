"""Converts a model to the value that fastavro writes, and refuses whatever Avro would change.

Left alone, fastavro drops fields that the schema lacks, cuts microseconds, rounds floats, lets integers overflow, and
reads a naive datetime in the local time zone. Errors name the field but never its value, which may be sensitive.
"""

from __future__ import annotations

import math
import struct
from collections import deque
from collections.abc import Mapping
from contextlib import suppress
from decimal import Decimal
from enum import Enum
from typing import Any

from pydantic import BaseModel, RootModel
from pydantic_core import to_jsonable_python

from reliamq.serializers.avro.binary import MAX_DEPTH
from reliamq.serializers.avro.defaults import default_datum
from reliamq.serializers.avro.logical import logical_type_of
from reliamq.serializers.avro.matching import unqualified
from reliamq.serializers.avro.schemas import AvroType, kind_of, name_of

__all__ = ["to_datum"]

Path = tuple[str | int, ...]
INTEGER_BITS = {"int": 32, "long": 64}
CONVERTING_KINDS = ("string", "float", "double")
"""These also accept values of other types, so a union tries them last."""


class _Mismatch(ValueError):
    """A value does not fit its schema. `is_wrong_type` is False if only its range or its precision is the problem."""

    def __init__(self, path: Path, reason: str, *, is_wrong_type: bool = False) -> None:
        self.path = path
        self.is_wrong_type = is_wrong_type
        super().__init__(f"field '{'.'.join(map(str, path)) or '(whole body)'}' {reason}")


def to_datum(model: BaseModel, avro: AvroType, *, by_alias: bool) -> Any:
    """Return a model as a value that fastavro writes exactly.

    Raises:
        ValueError: A field does not fit the schema. The error names it.
    """
    return _Converter(model, avro).convert(model.model_dump(by_alias=by_alias, warnings=False), avro.schema, ())


class _Converter:
    def __init__(self, model: BaseModel, avro: AvroType) -> None:
        self._model = model
        self._avro = avro
        self._resolve = avro.resolve

    def convert(self, value: Any, schema: Any, path: Path) -> Any:
        if len(path) > MAX_DEPTH:
            raise _Mismatch(path[:1], f"is nested more than {MAX_DEPTH} levels deep")
        if isinstance(schema, list):
            return self._union(value, schema, path)

        schema = self._resolve(schema)
        kind = kind_of(schema)
        if isinstance(value, Enum):
            value = value.value

        if kind in ("record", "error") and isinstance(value, Mapping):
            return self._record(value, schema, path)
        if kind == "array" and isinstance(value, list | tuple | set | frozenset | deque):
            return [self.convert(item, schema["items"], (*path, index)) for index, item in enumerate(value)]
        if kind == "map" and isinstance(value, Mapping):
            return {_map_key(key, path): self.convert(value[key], schema["values"], (*path, key)) for key in value}

        logical = logical_type_of(schema)
        if logical is not None and logical.accepts(value):
            try:
                value = logical.encode(value)
            except ValueError as error:
                raise _Mismatch(path, str(error)) from error
        elif logical is not None and logical.is_native:
            raise _wrong_type(value, logical.name, path)
        return _scalar(value, schema, path)

    def _record(self, value: Mapping[str, Any], schema: Any, path: Path) -> dict[str, Any]:
        datum = {}
        defaults = {}
        for field in schema["fields"]:
            name = field["name"]
            if name in value:
                datum[name] = self.convert(value[name], field["type"], (*path, name))
            elif "default" in field:
                defaults[name] = default_datum(field, self._avro)
            else:
                raise _Mismatch((*path, name), f"of {schema['name']} has no default, and the model does not have it")

        if len(datum) < len(value):
            dropped = next(name for name in value if name not in datum)
            raise _Mismatch((*path, dropped), f"would be dropped, because {schema['name']} has no such field")
        return datum | defaults

    def _union(self, value: Any, branches: list[Any], path: Path) -> tuple[str, Any]:
        """Return the value in fastavro's tuple notation, which names the branch."""
        if value is None and "null" in branches:
            return "null", None

        if len(branches) - branches.count("null") > 1 and isinstance(value, Mapping | Enum):
            branches = self._named_like_class(branches, path) or branches

        fitting = {}
        mismatches = []
        for branch in sorted(branches, key=lambda branch: kind_of(branch) in CONVERTING_KINDS):
            kind = kind_of(self._resolve(branch))
            name = name_of(branch)
            try:
                datum = self.convert(value, branch, path)
            except _Mismatch as mismatch:
                mismatches.append(mismatch)
                continue

            if kind != "record":
                return name, datum
            fitting[name] = datum

        if len(fitting) > 1:
            raise _Mismatch(path, f"fits the records {' and '.join(fitting)}; give its class the name of one of them")
        if fitting:
            return fitting.popitem()

        closest = [mismatch for mismatch in mismatches if not mismatch.is_wrong_type or mismatch.path != path]
        raise closest[0] if closest else _wrong_type(value, " or ".join(map(_describe, branches)), path)

    def _named_like_class(self, branches: list[Any], path: Path) -> list[Any]:
        """Return the branches with the name or the title of the class at a path."""
        value: object = self._model
        for step in path:
            value = _child(value, step)

        while isinstance(value, RootModel):
            value = value.root

        names = (type(value).__name__, value.model_config.get("title") if isinstance(value, BaseModel) else None)
        return [branch for branch in branches if unqualified(name_of(branch)) in names]


def _child(value: object, step: str | int) -> object:
    if isinstance(value, RootModel):
        value = value.root

    if isinstance(value, BaseModel):
        fields = type(value).model_fields
        step = next((name for name, field in fields.items() if field.serialization_alias == step), step)
    elif isinstance(value, Mapping):
        return value.get(step)
    elif isinstance(value, list | tuple) and isinstance(step, int):
        return value[step] if step < len(value) else None
    return getattr(value, str(step), None)


def _map_key(key: object, path: Path) -> str:
    text = _as_text(key.value if isinstance(key, Enum) else key)
    if text is None:
        raise _Mismatch(path, f"has a key of type {type(key).__name__}, but the keys of an Avro map are strings")
    return text


def _scalar(value: Any, schema: Any, path: Path) -> Any:
    kind = kind_of(schema)
    is_number = isinstance(value, int | float | Decimal) and not isinstance(value, bool)

    if (kind == "null" and value is None) or (kind == "boolean" and isinstance(value, bool)):
        return value
    if kind == "string" and (text := _as_text(value)) is not None:
        return text
    if kind in ("float", "double") and is_number:
        return _exact_float(value, kind, path)

    if kind in INTEGER_BITS and is_number and isinstance(value, int):
        bits = INTEGER_BITS[kind]
        if not -(1 << bits - 1) <= value < 1 << bits - 1:
            raise _Mismatch(path, f"does not fit in the {bits} bits of an Avro {kind}")
        return value

    if kind in ("bytes", "fixed") and isinstance(value, bytes | bytearray):
        if kind == "fixed" and len(value) != schema["size"]:
            raise _Mismatch(path, f"has {len(value)} bytes, but {schema['name']} has {schema['size']}")
        return bytes(value)

    if kind == "enum" and isinstance(value, str):
        if value not in schema["symbols"]:
            raise _Mismatch(path, f"is not a symbol of {schema['name']}")
        return value

    raise _wrong_type(value, _describe(schema), path)


def _as_text(value: object) -> str | None:
    """Return a string, or the text that JSON would have for a value such as a UUID or a Decimal. Otherwise None."""
    if isinstance(value, str):
        return value
    if value is None or isinstance(value, int | float | bytes | bytearray | Mapping | list):
        return None

    with suppress(ValueError):  # pydantic does not know the type
        text = to_jsonable_python(value)
        return text if isinstance(text, str) else None
    return None


def _exact_float(value: float | Decimal, kind: str, path: Path) -> float:
    with suppress(OverflowError, ValueError):
        number = float(value)
        if kind == "float":
            (number,) = struct.unpack("<f", struct.pack("<f", number))

        arriving = Decimal(repr(number)) if isinstance(value, Decimal) else number
        if math.isnan(number) or arriving == value:
            return number

    advice = "use double" if kind == "float" and isinstance(value, float) else "use a long or a decimal"
    raise _Mismatch(path, f"would be rounded by an Avro {kind}; {advice} in the schema")


def _describe(schema: Any) -> str:
    if isinstance(schema, dict):
        schema = schema.get("logicalType") or schema.get("name") or schema["type"]
    return str(schema)


def _wrong_type(value: object, expected: str, path: Path) -> _Mismatch:
    actual = "is None" if value is None else f"has type {type(value).__name__}"
    return _Mismatch(path, f"{actual}, but the schema has {expected}", is_wrong_type=True)
