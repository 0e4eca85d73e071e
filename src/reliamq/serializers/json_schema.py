"""JSON behind the schema registry's header."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from typing import Any

from pydantic import BaseModel, PydanticUserError

from reliamq.serializers.framing import HEADER_BYTES, is_framed
from reliamq.serializers.schema_registry import Reference, Registry, Schema, SchemaRejected
from reliamq.serializers.subjects import Strategy
from reliamq.serializers.writers import FetchingFormat
from reliamq.spi import ConfigurationError
from reliamq.topics import Topic
from reliamq.topics.formats import JSON_FORMAT
from reliamq.topics.json.model_serializer import JsonSerializer
from reliamq.topics.models.round_trip import schema_nodes

__all__ = ["JsonSchemaFormat", "with_references"]

CONTENT_TYPE = "application/x-confluent-json"
"""Not `application/json`, because a JSON parser fails on the header."""
OTHER_TITLE = (
    "schema {} has the title '{:.200}', but its messages are read as {}, the only model; "
    "if the topic carries several types, tell them apart with Plain(type=…)"
)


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


class JsonSchemaFormat(FetchingFormat[Schema]):
    """The format of one topic. A model that is not in `schemas` has a generated schema; see `JsonSchema`."""

    has_fields = True
    has_upcasts = True

    def __init__(
        self, topic: Topic[Any], strategy: Strategy, schemas: Mapping[type, Schema], *, closed: bool | None
    ) -> None:
        super().__init__("JsonSchema", CONTENT_TYPE, topic, strategy)
        self._schemas = schemas
        self._closed = closed
        self._open_forms: dict[Schema, Schema] = {}  # by closed schema, if the subject decides between the two

    def attach(self) -> None:
        self.attach_serializers(lambda model: _JsonSchemaSerializer(self, model))

    def describe(self, model: type) -> tuple[str, Schema]:
        schema = self._schemas.get(model) or self._generate_schema(model)
        return _title_of(schema) or model.__name__, schema

    def _generate_schema(self, model: Any) -> Schema:
        try:
            document = model.model_json_schema(by_alias=JsonSerializer(model).writes_aliases, mode="serialization")
        except PydanticUserError as error:
            problem = f"pydantic cannot generate the schema of {model.__name__}, so pass one to JsonSchema"
            raise ConfigurationError(f"topic '{self.topic.name}': {problem}: {error.message}") from error

        open_form = _to_schema(document)
        if self._closed is False or (self._closed is None and _has_model_serializer(model)):
            return open_form

        for definition in _open_objects(document):
            definition["additionalProperties"] = False
        closed_form = _to_schema(document)

        if self._closed is None:
            self._open_forms[closed_form] = open_form
        return closed_form

    async def find_id(self, registry: Registry, subject: str, schema: Schema) -> int | None:
        schema_id = await registry.find_id(subject, schema)
        if schema_id is None and schema in self._open_forms:
            return await registry.find_id(subject, self._open_forms[schema])
        return schema_id

    async def choose_form(self, registry: Registry, subject: str, schema: Schema) -> Schema:
        """Keep an open subject open, because closing it is not backward compatible."""
        if schema not in self._open_forms:
            return schema

        for form in (schema, self._open_forms[schema]):
            try:
                if await registry.find_id(subject, form) is not None:
                    return form
            except SchemaRejected:  # the caller's check of this form reports it
                return form

        latest = await registry.latest_text(subject)
        return self._open_forms[schema] if latest and _open_objects(_parse_object(latest)) else schema

    def own_writer(self, model: type) -> Schema:
        return self.subjects[model][1]

    def parse_writer(self, schema_id: int, schema: Schema) -> Schema:
        title = _title_of(schema)
        own_title = self.describe(self.topic.models[0])[0]
        if self.has_untyped_messages and title not in ("", own_title):
            self.warn_once(OTHER_TITLE.format(schema_id, title, own_title))
        return schema

    def fields_of(self, body: bytes, message_type: str) -> Any:
        return JSON_FORMAT.fields_of(_json_of(body), message_type)

    def with_fields(self, fields: dict[str, Any]) -> bytes:
        return JSON_FORMAT.with_fields(fields)


class _JsonSchemaSerializer:
    content_type = CONTENT_TYPE

    def __init__(self, body_format: JsonSchemaFormat, model: type[BaseModel]) -> None:
        self._format = body_format
        self._json = JsonSerializer(model, checks_unions=True)

    def serialize(self, model: BaseModel) -> bytes:
        return self._format.header_of(self._json.model) + self._json.serialize(model)

    def deserialize(self, body: bytes) -> BaseModel:
        return self._json.deserialize(_json_of(body))


def _json_of(body: bytes) -> bytes:
    return body[HEADER_BYTES:] if is_framed(body) else body


def _to_schema(document: Mapping[str, Any]) -> Schema:
    return Schema("JSON", json.dumps(document, sort_keys=True, separators=(",", ":")))


def _parse_object(text: str) -> dict[str, Any]:
    """Return the keywords of a schema. A boolean schema and a schema in another format have none."""
    try:
        document = json.loads(text)
    except ValueError, RecursionError:
        return {}
    return document if isinstance(document, dict) else {}


def _title_of(schema: Schema) -> str:
    return str(_parse_object(schema.text).get("title") or "")


def _open_objects(document: dict[str, Any]) -> list[dict[str, Any]]:
    """Return the definitions of the classes that say nothing about additional properties."""
    return [
        definition
        for definition in (document, *document.get("$defs", {}).values())
        if isinstance(definition, dict) and "properties" in definition and "additionalProperties" not in definition
    ]


def _has_model_serializer(model: type[BaseModel]) -> bool:
    """Return whether user code may write properties that the generated schema lacks."""
    nodes = schema_nodes(model.__pydantic_core_schema__)
    return any(node.get("type") in ("model", "dataclass") and "serialization" in node for node in nodes)
