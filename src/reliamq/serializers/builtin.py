"""The built-in values of `serializer=`. Each holds only its arguments, so several topics can share one."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, get_args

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

type SchemaSource = str | Path | Mapping[str, Any]
type Schemas = str | Path | Mapping[Any, Any]  # mypy cannot infer a dict literal from a union of two mappings


class Avro:
    """Writes pydantic models as Avro, in the wire format of Confluent's schema registry. Needs the extra `avro`.

    A message is read with the schema that it was written with, and then resolved to the schema given here.
    An upcast receives the record in the writer's schema, without the defaults of yours. The schema's fields have the
    names or the aliases of the model's fields. Comments (`//` and `/* */`) are allowed, and are not registered.

    Publishing raises `InvalidMessage`, with the name of the field, instead of changing a value:

    | Schema type | Refused |
    | --- | --- |
    | `record` | A field that the schema lacks, including a computed field; a missing field without a default |
    | `int`, `long` | An integer of more than 32 or 64 bits |
    | `float`, `double` | A number that would be rounded. Most Python floats, such as 0.1, need `double` |
    | `decimal` | More digits than `precision` or `scale` allow |
    | `timestamp-millis`, `time-millis` | Microseconds |
    | `timestamp-*` | A datetime without a time zone |
    | `local-timestamp-*`, `time-*` | A value with a time zone |
    | A union of records | A value that fits several, unless its class has the name or the `title` of one |

    A secret, a field with `exclude=True` and the fields of a subclass are refused
    as in JSON. A timestamp arrives as the same instant in UTC, and a
    decimal with the schema's scale. A `string` also takes values such as a `UUID` or a `Decimal`, as
    their text in JSON. Other logical types, such as `duration`, are read as their underlying type.

    **Times and decimals.** A number has the unit that the writer's schema declares, or else the one in yours.
    A schema declares it with `logicalType`, or with `connect.name` as Kafka Connect and Debezium do.

    | Field type | `logicalType` | `connect.name` |
    | --- | --- | --- |
    | `datetime` | `timestamp-*`, `local-timestamp-*` | `Timestamp`, `MicroTimestamp`, `NanoTimestamp` |
    | `date` | `date` | `Date` |
    | `time` or `timedelta` | `time-*` | `Time`, `MicroTime`, `NanoTime` |
    | `timedelta` | | `MicroDuration`, `NanoDuration` |

    - An `int` field gets the number, in your schema's unit if it has one. Use it for nanoseconds and
      for years past 9999. Python's times cannot hold those, so the message would be dead-lettered.
    - Debezium's timestamps have no time zone. They arrive in UTC, or naive in a `NaiveDatetime` field.
    - Upcasts, `Any` fields and validators with `mode="before"` get a time for a writer's `logicalType`
      other than `*-nanos`, and otherwise the number. A number that they pass on keeps its unit.
    - If neither schema has a unit, pydantic guesses it, and the worker logs a warning.
    - An invalid `decimal`, such as one whose scale exceeds its precision, is read as bytes. A numeric
      field gets the scaled number.

    **Unions.** A record or an enum in a union arrives as the class with its name, so `shop.Closed` becomes the
    `Closed` of `Frozen | Closed`. The record's aliases and a model's `title` count too, and a
    discriminator takes precedence. Without such a class, the one whose fields fit best is used. The
    message is dead-lettered if several fit equally well, or if every class is named after another
    branch.

    **External topics.** Without `Plain(type=…)`, a record is read by the model whose schema has the record's full name,
    or has it in `aliases`. Otherwise the only model with that name in another namespace reads it, with a warning,
    unless the full name has an upcast. The writer's schema may be a union of records. An id from `InBody` gets the
    record name as a prefix, such as `shop.Payment 17`. A record whose schema id is in the header `__value_schema_id` is
    dead-lettered.

    **Limits.** A schema or a value may be nested 100 levels deep, and a decimal may have 1,000 digits. A body may have
    10,000 fields and items, plus 4 for each byte. A message past a limit is dead-lettered.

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

    The schema is the `.proto` file. Its imports are references, except `google/protobuf/*`, `google/type/*` and
    `confluent/*`. Messages may be nested 100 levels deep. For type checkers, generate stubs with `protoc --pyi_out`.

    An external writer may add, remove and reorder messages and fields, and rename fields. For other differences:

    - A field with another encoding or number, such as `sint64` for your `int64`, causes a dead letter.
    - A field whose values may not fit, such as `int64` for your `int32`, causes a warning.
    - A message in another package, with the same name and field names, is read with a warning.
    - A message with another name has an unknown type. It is dead-lettered if it has the index and the field names of a
      class that its schema lacks. If a CloudEvent or `Plain(type=…)` names your class, it is read, or dead-lettered if
      a field number has another name.

    An id from `InBody` gets the message's full name as a prefix. `InBody` cannot read a message of an unknown type,
    which therefore has the position and the key of its record. On RabbitMQ, Redis and NATS, an external topic with
    classes from several files needs `Plain(type=…)`.

    The writer's schema is not fetched with `registry=False`, or if its id is in the header `__value_schema_id`. The
    worker then logs a warning. A topic's only class reads the messages whose fields fit it. With several classes and no
    `Plain(type=…)`, the message index is looked up in your own file, which must have the producer's order.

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
    On an external topic, a writer's schema with another `title` causes a warning.

    A generated schema is *closed*: it forbids additional properties, unless the model has
    `extra="allow"` or a `model_serializer`. Confluent's default rule, `BACKWARD`, lets a closed schema
    gain optional fields, and an open one lose fields. Handlers ignore unknown fields either way.

    A subject whose latest version is open stays open. To close it, register once with
    `JsonSchema(closed=True)` while its compatibility is `NONE`. Pass `closed=False` for the rule
    `FORWARD`, or if bodies have fields that the schema omits, as with `SkipJsonSchema`.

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
