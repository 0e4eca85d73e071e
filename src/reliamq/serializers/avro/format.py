"""Writes Avro with the topic's own schemas, and reads it with the writer's schema from the registry."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from datetime import timedelta
from io import BytesIO
from typing import Any

import fastavro
from fastavro.read import SchemaResolutionError
from pydantic import BaseModel, ValidationError

from reliamq.runtime.clock import Clock
from reliamq.schema_registry import Registry, RegistryUnavailable, Schema, UnknownSchema, open_registry
from reliamq.serializers.avro.bounds import check_bounds
from reliamq.serializers.avro.schemas import AvroType, kind_of, parse, self_contained
from reliamq.serializers.avro.values import to_datum
from reliamq.serializers.framing import HEADER_BYTES, is_framed, read_long, schema_id_of
from reliamq.serializers.subjects import RegisteredFormat, Strategy
from reliamq.settings import Settings
from reliamq.spi import ConfigurationError, EffectBusy, Message, Undecodable
from reliamq.topics import Topic, type_name
from reliamq.topics.formats import FoundType
from reliamq.topics.json import summarize_errors
from reliamq.topics.round_trip import first_loss

__all__ = ["AvroFormat"]

CONTENT_TYPE = "application/avro"
ASYNCAPI_FORMAT = "application/vnd.apache.avro+json;version=1.9.0"
ID_HEADER = "__value_schema_id"
OUTAGE_PAUSE = timedelta(seconds=2)
MAX_FAILURES = 1000
MAX_DETAIL_CHARACTERS = 300
FASTAVRO_ERRORS = (ValueError, TypeError, LookupError, ArithmeticError, EOFError, RecursionError)
CAUSES_OF_LOSS = (
    "a secret is written as asterisks unless its field has a serializer; fields with exclude=True are omitted, and so "
    "are fields that only a subclass of the declared class has; a union of models needs a discriminator"
)


class _Upcast(bytes):
    """The body of a message after an upcast. Its fields stay Python values, which neither schema may describe."""

    fields: dict[str, Any]


class AvroFormat(RegisteredFormat):
    """The format of one topic.

    Attributes:
        types: The parsed schema of each model.
    """

    has_fields = True
    has_upcasts = True
    finds_types = True
    fetches_schemas = True

    def __init__(self, topic: Topic[Any], strategy: Strategy, schemas: Mapping[type, Schema]) -> None:
        super().__init__("Avro", CONTENT_TYPE, topic, strategy)
        self._schemas = schemas
        self.types = {model: self._parse_own(model, schema) for model, schema in schemas.items()}
        self._registry: Registry | None = None
        self._writers: dict[int, AvroType | list[AvroType]] = {}
        self._failures: dict[int, str] = {}  # why an id was unusable when it was last requested

        self._type_names = {avro.name: type_name(model) for model, avro in self.types.items()}
        for model, avro in self.types.items():
            self._type_names = dict.fromkeys(avro.aliases, type_name(model)) | self._type_names

    def _parse_own(self, model: type, schema: Schema) -> AvroType:
        what = f"topic '{self.topic.name}': the Avro schema of {model.__name__}"
        try:
            avro = parse(schema)
        except ValueError as error:
            raise ConfigurationError(f"{what} is invalid: {error}") from error

        if isinstance(avro, list) or kind_of(avro.schema) != "record":
            raise ConfigurationError(f"{what} must be a record; for several types, pass a schema for each model")
        return avro

    def attach(self) -> None:
        self.check_subjects()
        self.topic._set_serializer(lambda model: _AvroSerializer(self, model), self)
        self.topic._add_resource(self._open)

    def describe(self, model: type) -> tuple[str, Schema]:
        return self.types[model].name, self._schemas[model]

    def payload_of(self, model: type) -> Mapping[str, Any]:
        return {"schemaFormat": ASYNCAPI_FORMAT, "schema": self_contained(self._schemas[model])}

    # --- the writers' schemas --------------------------------------------------------------------------------------

    @asynccontextmanager
    async def _open(self, settings: Settings, clock: Clock) -> AsyncIterator[None]:
        if self.topic.home is not None and self.topic.home.is_relay_only():
            yield
            return

        async with open_registry(settings) as registry:
            # The registry may be another one than last time, as in the test harness
            self._writers = {}
            self._failures = {}
            self._registry = registry
            try:
                yield
            finally:
                self._registry = None

    def is_prepared(self, message: Message) -> bool:
        return not is_framed(message.body) or self._known_writer(schema_id_of(message.body)) is not None

    async def prepare(self, message: Message) -> None:
        if ID_HEADER in message.headers:
            problem = f"its schema id is in the header '{ID_HEADER}'; configure the producer to put the id in the body"
            raise Undecodable("", message.id, problem)
        if self.is_prepared(message):
            return
        if self._registry is None:
            raise ConfigurationError(f"topic '{self.topic.name}' cannot fetch a schema while its application is closed")

        schema_id = schema_id_of(message.body)
        try:
            self._writers[schema_id] = parse(await self._registry.schema(schema_id), is_writer=True)
        except RegistryUnavailable as error:
            raise EffectBusy(OUTAGE_PAUSE, f"schema {schema_id} cannot be fetched: {error}") from error
        except UnknownSchema as error:
            raise self._unusable(message, schema_id, str(error)) from error
        except ValueError as error:
            raise self._unusable(message, schema_id, f"schema {schema_id} is unusable: {_shortened(error)}") from error

    def _unusable(self, message: Message, schema_id: int, reason: str) -> Undecodable:
        if len(self._failures) >= MAX_FAILURES:  # malformed messages can carry any id
            del self._failures[next(iter(self._failures))]

        self._failures[schema_id] = reason
        return Undecodable("", message.id, reason)

    def _known_writer(self, schema_id: int) -> AvroType | list[AvroType] | None:
        for model, own_id in self.ids.items():
            if own_id == schema_id:
                return self.types[model]
        return self._writers.get(schema_id)

    def writer_of(self, body: bytes) -> tuple[AvroType, int]:
        """Return the schema that a body was written with, and where its data starts. Raises ValueError."""
        schema_id = schema_id_of(body)
        writer = self._known_writer(schema_id)
        if writer is None:
            raise ValueError(self._failures.get(schema_id, f"schema {schema_id} has not been fetched"))
        if not isinstance(writer, list):
            return writer, HEADER_BYTES

        # With the topic strategy, several types share a subject as the branches of a union
        index, start = read_long(body, HEADER_BYTES)
        if not 0 <= index < len(writer):
            raise ValueError(f"it has index {index}, but the union of schema {schema_id} has {len(writer)} branches")
        return writer[index], start

    # --- reading without a model -----------------------------------------------------------------------------------

    def find_type(self, body: bytes) -> FoundType:
        record = self.writer_of(body)[0].name
        return FoundType(self._type_names.get(record, record), record)

    def fields_of(self, body: bytes, message_type: str) -> Any:
        writer, start = self.writer_of(body)
        return _decode(body, start, writer, writer)

    def with_fields(self, fields: dict[str, Any]) -> bytes:
        body = _Upcast()
        body.fields = fields
        return body


class _AvroSerializer:
    content_type = CONTENT_TYPE

    def __init__(self, body_format: AvroFormat, model: type[BaseModel]) -> None:
        self.prepare = body_format.prepare
        self._format = body_format
        self._model = model
        self._avro = body_format.types[model]

        # Aliases are written, unless the schema has the name of an aliased field instead
        names = {field["name"] for field in self._avro.schema["fields"]}
        aliases = {name: field.serialization_alias or name for name, field in model.model_fields.items()}
        self._by_alias = not any(name in names and alias not in names for name, alias in aliases.items())

    def serialize(self, model: BaseModel) -> bytes:
        buffer = BytesIO()
        buffer.write(self._format.header_of(self._model))
        datum = to_datum(model, self._avro, by_alias=self._by_alias)
        try:
            fastavro.schemaless_writer(buffer, self._avro.schema, datum)
        except FASTAVRO_ERRORS as error:
            raise ValueError(f"it cannot be written as Avro: {_shortened(error)}") from error

        body = buffer.getvalue()
        lost = first_loss(model, self._validate(_decode(body, HEADER_BYTES, self._avro, self._avro)))
        if lost is not None:
            raise ValueError(f"field '{lost}' would not arrive unchanged: {CAUSES_OF_LOSS}")
        return body

    def deserialize(self, body: bytes) -> BaseModel:
        if isinstance(body, _Upcast):
            return self._validate(body.fields)

        writer, start = self._format.writer_of(body)
        return self._validate(_decode(body, start, writer, self._avro))

    def _validate(self, fields: object) -> BaseModel:
        try:
            # Not strict, because Avro has no tuples, sets or Python enums
            return self._model.model_validate(fields, strict=False, by_alias=True, by_name=True)
        except ValidationError as error:
            raise ValueError(summarize_errors(error)) from error


def _decode(body: bytes, start: int, writer: AvroType, reader: AvroType) -> Any:
    check_bounds(body, start, writer)

    buffer = BytesIO(body)
    buffer.seek(start)
    try:
        return fastavro.schemaless_reader(buffer, writer.schema, None if reader is writer else reader.schema)
    except SchemaResolutionError as error:
        problem = f"schema {schema_id_of(body)} is not compatible with this application's {reader.name}"
        raise ValueError(f"{problem}: {_shortened(error)}") from error
    except FASTAVRO_ERRORS as error:
        raise ValueError(f"it has an invalid value: {type(error).__name__}: {_shortened(error)}") from error


def _shortened(error: Exception) -> str:
    """Return the text of an error from fastavro, which may quote whole schemas."""
    text = str(error)
    return text if len(text) <= MAX_DETAIL_CHARACTERS else f"{text[:MAX_DETAIL_CHARACTERS]}…"
