"""Converts between dataclasses and the JSON in which brokers and databases store them.

Several versions of reliamq read the same records. So decoding ignores unknown fields, and gives missing fields their
defaults. It does not validate values.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import asdict, fields, is_dataclass
from functools import cache
from typing import TYPE_CHECKING, Any, get_args, get_origin, get_type_hints

if TYPE_CHECKING:
    from _typeshed import DataclassInstance

__all__ = ["decode_record", "encode_record"]


def encode_record(record: DataclassInstance, *, compact: bool = False, **extra_fields: object) -> str:
    """Return the JSON of a record and any further fields. With `compact`, no space follows a separator."""
    return json.dumps({**asdict(record), **extra_fields}, separators=(",", ":") if compact else None)


def decode_record[T: "DataclassInstance"](kind: type[T], stored: str | bytes | Mapping[str, Any]) -> T:
    """Return the record in a JSON object, which may already be parsed.

    The annotations of `kind` decide which arrays become tuples, and which values of a `dict` are records too.

    Raises:
        ValueError: The text is not JSON.
        TypeError: A field without a default is missing.
    """
    values = json.loads(stored) if isinstance(stored, str | bytes) else stored
    return kind(**{name: _decode(hint, values[name]) for name, hint in _field_types(kind).items() if name in values})


def _decode(hint: Any, value: Any) -> Any:
    origin = get_origin(hint)
    if origin is tuple:
        return _as_tuples(value)
    if origin is dict and is_dataclass(get_args(hint)[1]):
        return {key: decode_record(get_args(hint)[1], record) for key, record in value.items()}
    return value


def _as_tuples(value: Any) -> Any:
    return tuple(map(_as_tuples, value)) if isinstance(value, list) else value


@cache
def _field_types(kind: type[DataclassInstance]) -> Mapping[str, Any]:
    hints = get_type_hints(kind)
    return {field.name: hints[field.name] for field in fields(kind)}
