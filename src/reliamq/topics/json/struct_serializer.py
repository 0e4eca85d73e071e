"""The default serializer for msgspec structs. Importing this module imports msgspec."""

from __future__ import annotations

import re
from decimal import Decimal
from typing import Any

import msgspec

from reliamq.topics.json.changes import SCALARS
from reliamq.topics.json.verified_serializer import VerifiedSerializer, as_null
from reliamq.topics.models.round_trip import is_equal, schema_nodes, values_in
from reliamq.topics.models.struct_schema import describe_struct

__all__ = ["StructSerializer"]

LOCATION = re.compile(r" - at (?:`key` in )?`\$([^`]*)`\Z")
QUOTED_VALUE = re.compile(r"\A(Invalid (?:enum )?value) .*", re.DOTALL)


class StructSerializer(VerifiedSerializer):
    """Converts instances of a struct to JSON and back.

    Raises:
        NameError: An annotation cannot be resolved.
        TypeError: A field is not supported.
    """

    def __init__(self, model: type) -> None:
        # Like pydantic, accept a number as text. The flat fields of an external Redis stream have no other form
        self._decoder: msgspec.json.Decoder[Any] = msgspec.json.Decoder(model, strict=False)
        schema = describe_struct(model)  # the decoder would only refuse a field when it gets a value
        self._has_decimals = any(node.get("type") == "decimal" for node in schema_nodes(schema))

    def deserialize(self, body: bytes) -> Any:
        try:
            model = self._decoder.decode(body)
            if self._has_decimals:
                _check_decimals(model)
        except msgspec.DecodeError as error:
            raise ValueError(_summarize(error)) from error
        except RecursionError as error:
            raise ValueError("it is nested too deeply") from error
        return model

    def dump_without_defaults(self, model: object) -> bytes:
        try:
            return self._dump(_without_defaults(model))
        except (TypeError, RecursionError, msgspec.EncodeError) as error:
            raise ValueError(str(error)) from error

    def _dump(self, model: object) -> bytes:
        return msgspec.json.encode(model, enc_hook=as_null)


def _check_decimals(model: msgspec.Struct) -> None:
    """Refuse a decimal that is NaN or infinite, as pydantic does. msgspec accepts both."""
    for name in model.__struct_fields__:
        value = getattr(model, name)
        for item in (value,) if type(value) in SCALARS else values_in(value):
            if isinstance(item, Decimal) and not item.is_finite():
                raise ValueError(f"field '{name}': a decimal must be a finite number")


def _summarize(error: msgspec.DecodeError) -> str:
    """Describe the invalid field in the form of `summarize_errors`, without its value."""
    location = LOCATION.search(str(error))
    path = location[1] if location else ""
    field = path.replace("[...]", ".*").replace("[", ".").replace("]", "").removeprefix(".")
    problem = QUOTED_VALUE.sub(r"\1", LOCATION.sub("", str(error)))
    return f"field '{field or '(whole body)'}': {problem}"


def _without_defaults(value: object) -> object:
    if isinstance(value, msgspec.Struct):
        tag = value.__struct_config__.tag  # a constant, so it is written as a name and not as a value
        members: dict[str, object] = {} if tag is None else {f"tag {tag}": {}}
        for field in msgspec.structs.fields(value):
            member = getattr(value, field.name)
            is_empty = field.default_factory in (list, dict, set) and not member
            if not is_empty and not is_equal(member, field.default):
                members[field.name] = _without_defaults(member)
        return members

    if isinstance(value, dict):
        return {key: _without_defaults(item) for key, item in value.items()}
    return [_without_defaults(item) for item in value] if isinstance(value, list | tuple) else value
