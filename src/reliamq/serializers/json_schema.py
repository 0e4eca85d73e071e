"""JSON behind the schema registry's header."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from typing import Any

from pydantic import BaseModel, PydanticUserError

from reliamq.schema_registry import Reference, Schema
from reliamq.serializers.framing import HEADER_BYTES, is_framed
from reliamq.serializers.subjects import RegisteredFormat, Strategy
from reliamq.spi import ConfigurationError
from reliamq.topics import Topic
from reliamq.topics.formats import JSON_FORMAT
from reliamq.topics.json import JsonSerializer

__all__ = ["JsonSchemaFormat", "with_references"]

CONTENT_TYPE = "application/x-confluent-json"
"""Not `application/json`, because a JSON parser fails on the header."""


def with_references(text: str, available: Mapping[str, Schema]) -> Schema:
    """Return a schema with a reference for each of the available schemas that it names in a `$ref`.

    Raises:
        ValueError: The text is not a JSON object.
    """
    try:
        document = json.loads(text)
        names = dict.fromkeys(_referenced_names(document))
    except (ValueError, RecursionError) as error:
        raise ValueError(f"it is not JSON: {error}") from error

    if not isinstance(document, dict):
        raise ValueError("it is not a JSON object")
    return Schema("JSON", text, tuple(Reference(name, name, available[name]) for name in names if name in available))


def _referenced_names(node: object) -> Iterator[str]:
    if isinstance(node, dict):
        if isinstance(node.get("$ref"), str):
            yield node["$ref"].partition("#")[0]
        node = list(node.values())

    if isinstance(node, list):
        for child in node:
            yield from _referenced_names(child)


class JsonSchemaFormat(RegisteredFormat):
    """The format of one topic. A model that is not in `schemas` has the schema that pydantic generates."""

    has_fields = True
    has_upcasts = True

    def __init__(self, topic: Topic[Any], strategy: Strategy, schemas: Mapping[type, Schema]) -> None:
        super().__init__("JsonSchema", CONTENT_TYPE, topic, strategy)
        self._schemas = schemas

    def attach(self) -> None:
        self.check_subjects()
        self.topic._set_serializer(lambda model: _JsonSchemaSerializer(self, model), self)

    def describe(self, model: type) -> tuple[str, Schema]:
        schema = self._schemas.get(model) or self._generate_schema(model)
        return str(json.loads(schema.text).get("title") or model.__name__), schema

    def _generate_schema(self, model: Any) -> Schema:
        try:
            document = model.model_json_schema(by_alias=JsonSerializer(model).writes_aliases, mode="serialization")
        except PydanticUserError as error:
            problem = f"pydantic cannot generate the schema of {model.__name__}, so pass one to JsonSchema"
            raise ConfigurationError(f"topic '{self.topic.name}': {problem}: {error.message}") from error
        return Schema("JSON", json.dumps(document, sort_keys=True, separators=(",", ":")))

    def fields_of(self, body: bytes, message_type: str) -> Any:
        return JSON_FORMAT.fields_of(_json_of(body), message_type)

    def with_fields(self, fields: dict[str, Any]) -> bytes:
        return JSON_FORMAT.with_fields(fields)


class _JsonSchemaSerializer:
    content_type = CONTENT_TYPE

    def __init__(self, body_format: JsonSchemaFormat, model: type[BaseModel]) -> None:
        self._format = body_format
        self._json = JsonSerializer(model)

    def serialize(self, model: BaseModel) -> bytes:
        return self._format.header_of(self._json.model) + self._json.serialize(model)

    def deserialize(self, body: bytes) -> BaseModel:
        return self._json.deserialize(_json_of(body))


def _json_of(body: bytes) -> bytes:
    return body[HEADER_BYTES:] if is_framed(body) else body
