"""The default serializer for dataclasses. pydantic writes and validates their JSON."""

from __future__ import annotations

from dataclasses import MISSING, fields
from functools import partial
from typing import Any

from pydantic import PydanticUserError, ValidationError

from reliamq.topics.json.decimals import with_exact_decimals
from reliamq.topics.json.model_serializer import summarize_errors
from reliamq.topics.json.verified_serializer import VerifiedSerializer, as_null
from reliamq.topics.models.classes import adapter_of
from reliamq.topics.models.round_trip import schema_nodes

__all__ = ["DataclassSerializer"]


class DataclassSerializer(VerifiedSerializer):
    """Converts instances of a dataclass to JSON and back.

    Raises:
        NameError: An annotation cannot be resolved.
        TypeError: A field is not supported.
    """

    def __init__(self, model: type) -> None:
        try:
            self._adapter = adapter_of(model)
        except PydanticUserError as error:  # its further sentences recommend options that do not apply to JSON
            raise TypeError(error.message.partition(". ")[0]) from error

        nodes = list(schema_nodes(self._adapter.core_schema))
        for node in nodes:
            if node.get("type") == "dataclass":
                _check_generated_fields(node["cls"])

        self.writes_aliases = any("serialization_alias" in node for node in nodes)

        # round_trip omits computed fields, and writes Json fields as strings
        round_trip = any(node.get("type") == "json" or node.get("extra_fields_behavior") == "forbid" for node in nodes)
        to_json = self._adapter.serializer.to_json
        self._to_json = partial(to_json, by_alias=True, round_trip=round_trip, warnings=False, fallback=as_null)

        validate = partial(self._adapter.validator.validate_json, by_alias=True, by_name=True)
        self._validate = with_exact_decimals(validate, self._adapter.core_schema)

    def deserialize(self, body: bytes) -> Any:
        try:
            return self._validate(body)
        except ValidationError as error:
            raise ValueError(summarize_errors(error)) from error

    def dump_without_defaults(self, model: object) -> bytes:
        return self._adapter.dump_json(model, exclude_defaults=True, warnings=False)

    def _dump(self, model: object) -> bytes:
        return self._to_json(model)


def _check_generated_fields(cls: type) -> None:
    """Refuse what a round trip cannot detect: `date.today()` or a tax rate may differ only in the consumer."""
    for field in fields(cls):
        may_be_computed = hasattr(cls, "__post_init__") or field.default_factory not in (MISSING, list, dict, set)
        if may_be_computed and not field.init:
            raise TypeError(
                f"field '{field.name}' has init=False, so each consumer would compute its own value; "
                "remove init=False to send the value, or use a property to compute it"
            )
