"""The built-in values of `serializer=`. Each holds only its arguments, so several topics can share one."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, TypeAlias, get_args

from pydantic import BaseModel

from reliamq.runtime.text import decode_file
from reliamq.serializers import json_schema
from reliamq.serializers.schema_registry import Schema
from reliamq.serializers.subjects import Strategy
from reliamq.spi import ConfigurationError, MissingExtra
from reliamq.spi.arguments import need
from reliamq.topics import Topic
from reliamq.topics.formats import Format

__all__ = ["Avro", "JsonSchema", "Protobuf", "Raw"]

SchemaSource: TypeAlias = str | Path | Mapping[str, Any]
Schemas: TypeAlias = str | Path | Mapping[Any, Any]  # mypy cannot infer a dict literal from a union of two mappings


class Avro:
    """Writes pydantic models as Avro, in the wire format of Confluent's schema registry. Needs the extra `avro`.

    A message is read with the schema that it was written with, and then resolved to the schema given here.

    Args:
        schema: A record schema, as JSON text, a dict or the `Path` of a file. For a topic with several models, a dict
            with the schema of each model.
        subject: The subject naming strategy: `"topic"` for `TOPIC-value`, `"record"` for the record's full name, or
            `"topic-record"` for `TOPIC-` and that name.
        references: The schemas of named types that `schema` uses, by subject. Each may use the earlier ones.

    Raises:
        ConfigurationError: A schema or another argument is invalid, or fastavro is not installed.
    """

    def __init__(
        self, schema: Schemas, *, subject: Strategy = "topic", references: Mapping[str, SchemaSource] | None = None
    ) -> None:
        with _requiring_extra("avro", "fastavro"):
            from reliamq.serializers.avro.schemas import with_references

        self._subject = _checked_strategy("Avro", subject)
        self._schemas = _read_schemas("Avro", schema, references, with_references)

    def _attach_serializer(self, topic: Topic[Any], /) -> None:
        from reliamq.serializers.avro.format import AvroFormat

        _check_models(topic, BaseModel, "Avro needs pydantic models")
        AvroFormat(topic, self._subject, _schema_of_each_model(topic, self._schemas)).attach()


class Protobuf:
    """Writes the classes that `protoc` generates, which are then the topic's models. Needs the extra `protobuf`.

    Reading accepts bodies with and without the registry's header. On an external topic, the writer's schema in the
    registry determines which message a body is.

    Args:
        subject: The subject naming strategy; see `Avro`. Imported files are references, with their path as subject.
        registry: Whether to write the wire format of Confluent's schema registry. If false, a body is the bare message.

    Raises:
        ConfigurationError: An argument is invalid, or protobuf is not installed.
    """

    def __init__(self, *, subject: Strategy = "topic", registry: bool = True) -> None:
        with _requiring_extra("protobuf", "google"):
            from google.protobuf.message import Message

        need(isinstance(registry, bool), "Protobuf: registry", "True or False", registry)
        self._subject = _checked_strategy("Protobuf", subject)
        self._has_registry = registry
        self._base_class = Message

    def _attach_serializer(self, topic: Topic[Any], /) -> None:
        from reliamq.serializers.protobuf.format import ProtobufFormat

        _check_models(topic, self._base_class, "Protobuf needs the classes that protoc generates")
        ProtobufFormat(topic, self._subject if self._has_registry else None).attach()


class JsonSchema:
    """Writes pydantic models as JSON, in the wire format of Confluent's schema registry. Needs the extra `registry`.

    Messages are validated by their model, not by the schema. Reading needs no registry, and also accepts plain JSON.

    Args:
        schema: The JSON Schema to register, in one of the forms that `Avro` accepts. Defaults to each model's own.
        subject: The subject naming strategy; see `Avro`. The record name is the schema's `title`.
        references: The schemas that `schema` refers to, by the name in `$ref`, which is also their subject. Each may
            refer to the earlier ones.
        closed: Whether a generated schema forbids additional properties, so that a new optional field is backward
            compatible. By default it does, unless the latest version of its subject is open.

    Raises:
        ConfigurationError: An argument is invalid.
    """

    def __init__(
        self,
        schema: Schemas | None = None,
        *,
        subject: Strategy = "topic",
        references: Mapping[str, SchemaSource] | None = None,
        closed: bool | None = None,
    ) -> None:
        need(isinstance(closed, bool | None), "JsonSchema: closed", "True or False", closed)
        need(schema is None or closed is None, "JsonSchema: closed", "omitted with a schema", closed)
        need(schema is not None or not references, "JsonSchema: references", "omitted without a schema", references)
        self._subject = _checked_strategy("JsonSchema", subject)
        self._closed = closed
        self._schemas = None
        if schema is not None:
            self._schemas = _read_schemas("JsonSchema", schema, references, json_schema.with_references)

    def _attach_serializer(self, topic: Topic[Any], /) -> None:
        _check_models(topic, BaseModel, "JsonSchema needs pydantic models")
        schemas = {} if self._schemas is None else _schema_of_each_model(topic, self._schemas)
        json_schema.JsonSchemaFormat(topic, self._subject, schemas, closed=self._closed).attach()


class Raw:
    """Passes bodies through unchanged. The topic's model is `bytes`, or a subclass of it for each message type.

    Args:
        content_type: The media type of the bodies.
    """

    def __init__(self, content_type: str = "application/octet-stream") -> None:
        self._content_type = content_type

    def _attach_serializer(self, topic: Topic[Any], /) -> None:
        _check_models(topic, bytes, "Raw needs bytes, or subclasses of it")
        body_format = Format("Raw", self._content_type)
        topic.codec.set_serializer(lambda model: _RawSerializer(model, self._content_type), body_format)


class _RawSerializer:
    def __init__(self, model: type, content_type: str) -> None:
        self.content_type = content_type
        self._model = model

    def serialize(self, model: bytes) -> bytes:
        return bytes(model)

    def deserialize(self, body: bytes) -> Any:
        return self._model(body)


@contextmanager
def _requiring_extra(extra: str, module: str) -> Iterator[None]:
    try:
        yield
    except ModuleNotFoundError as error:
        if (error.name or "").partition(".")[0] != module:
            raise
        raise MissingExtra(extra, error.name or module, f"pip install 'reliamq[{extra}]'") from error


def _checked_strategy(serializer: str, subject: Strategy) -> Strategy:
    need(subject in get_args(Strategy), f"{serializer}: subject", f"one of {get_args(Strategy)}", subject)
    return subject


def _check_models(topic: Topic[Any], base: type, requirement: str) -> None:
    for model in topic.models:
        if not issubclass(model, base):
            raise ConfigurationError(f"topic '{topic.name}': {requirement}, and {model.__name__} is not one")


def _read_schemas(
    serializer: str,
    schemas: Any,
    references: Mapping[str, SchemaSource] | None,
    with_references: Callable[[str, Mapping[str, Schema]], Schema],
) -> Schema | dict[type, Schema]:
    """Return the one schema, or that of each model, with the references that it uses."""
    available: dict[str, Schema] = {}

    def read(what: str, source: object) -> Schema:
        try:
            return with_references(_text_of(f"{serializer}: {what}", source), available)
        except ValueError as error:
            raise ConfigurationError(f"{serializer}: {what} is invalid: {error}") from error

    is_valid = isinstance(references, Mapping | None) and all(isinstance(key, str) and key for key in references or ())
    need(is_valid, f"{serializer}: references", "a dict of schemas by subject", references)
    for subject, source in (references or {}).items():
        available[subject] = read(f"the reference '{subject}'", source)

    if isinstance(schemas, Mapping) and schemas and all(isinstance(key, type) for key in schemas):
        return {model: read(f"the schema of {model.__name__}", source) for model, source in schemas.items()}
    return read("the schema", schemas)


def _text_of(what: str, source: object) -> str:
    if isinstance(source, Path):
        try:
            return decode_file(source.read_bytes()).strip()
        except OSError as error:
            raise ConfigurationError(f"{what} cannot be read from {source}: {error.strerror}") from error

    if isinstance(source, Mapping):
        try:
            return json.dumps(dict(source), separators=(",", ":"))
        except (TypeError, RecursionError) as error:
            raise ValueError(f"it cannot be written as JSON: {error}") from error

    is_json = isinstance(source, str) and source.lstrip().startswith(("{", "[", "//", "/*"))
    need(is_json, what, 'JSON text, a dict, or a file such as Path("order.json")', source)
    return str(source).strip()


def _schema_of_each_model(topic: Topic[Any], schemas: Schema | dict[type, Schema]) -> dict[type, Schema]:
    if isinstance(schemas, Schema):
        if len(topic.reader.by_type) > 1:
            example = ", ".join(f"{model.__name__}: …" for model in topic.models)
            raise ConfigurationError(f"topic '{topic.name}' has several types; pass a schema for each: {{{example}}}")
        return dict.fromkeys(topic.models, schemas)

    for model in topic.models:
        if model not in schemas:
            raise ConfigurationError(f"topic '{topic.name}': the serializer has no schema for {model.__name__}")
    return {model: schemas[model] for model in topic.models}
