"""Converts the default of a field, which a schema has as JSON, to the value that fastavro writes."""

from __future__ import annotations

from contextlib import suppress
from io import BytesIO
from typing import Any

import fastavro

from reliamq.serializers.avro.schemas import AvroType, kind_of, name_of

__all__ = ["default_datum", "encode_default"]

JSON_TYPES = {"null": type(None), "boolean": bool, "int": int, "long": int, "string": str}


def default_datum(field: Any, avro: AvroType) -> Any:
    """Return a field's default, or raise ValueError if it does not have the field's type."""
    try:
        return _convert(field["default"], field["type"], avro)
    except (ValueError, KeyError, RecursionError) as error:
        raise ValueError(f"the default of field '{field['name']}' does not match its type in {avro.name}") from error


def encode_default(field: Any, avro: AvroType) -> bytes:
    """Return a field's default in the binary encoding, so that it can be read like a value that was written."""
    buffer = BytesIO()
    holder = avro.with_only(field)
    fastavro.schemaless_writer(
        buffer, holder.schema, {field["name"]: default_datum(holder.schema["fields"][0], holder)}
    )
    return buffer.getvalue()


def _convert(value: Any, schema: Any, avro: AvroType) -> Any:
    schema = avro.resolve(schema)
    kind = kind_of(schema)

    if kind == "union":
        for branch in schema:
            with suppress(ValueError, KeyError):  # the default belongs to the first branch that it matches
                return name_of(branch), _convert(value, branch, avro)
    elif kind in ("record", "error") and isinstance(value, dict):
        values = {field["name"]: field["default"] for field in schema["fields"] if "default" in field} | value
        return {field["name"]: _convert(values[field["name"]], field["type"], avro) for field in schema["fields"]}
    elif kind == "array" and isinstance(value, list):
        return [_convert(item, schema["items"], avro) for item in value]
    elif kind == "map" and isinstance(value, dict):
        return {key: _convert(item, schema["values"], avro) for key, item in value.items()}
    elif isinstance(value, str) and (kind == "bytes" or (kind == "fixed" and len(value) == schema["size"])):
        return value.encode("latin-1")
    elif kind in ("float", "double") and type(value) in (int, float, str):  # JSON has NaN only as a string
        return float(value)
    elif type(value) is JSON_TYPES.get(kind) or (kind == "enum" and value in schema["symbols"]):
        return value

    raise ValueError(f"it is not a {kind}")
