"""Writes Avro with the topic's own schemas, and reads it with the writer's schema from the registry."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from io import BytesIO
from typing import Any

import fastavro
from pydantic import BaseModel

from reliamq.serializers.avro.decoding import Decoder, Incompatible
from reliamq.serializers.avro.matching import best_matches, full_names
from reliamq.serializers.avro.schemas import AvroType, kind_of, parse, self_contained
from reliamq.serializers.avro.validation import validate, validate_tagged
from reliamq.serializers.avro.values import to_datum
from reliamq.serializers.framing import HEADER_BYTES, read_long, schema_id_of
from reliamq.serializers.schema_registry import Schema
from reliamq.serializers.subjects import Strategy
from reliamq.serializers.writers import FetchingFormat, shortened
from reliamq.spi import ConfigurationError, Message
from reliamq.topics import Topic, type_name
from reliamq.topics.formats import FoundType
from reliamq.topics.models.round_trip import first_loss
from reliamq.topics.models.schema_lookup import Position
from reliamq.topics.models.unions import UnionCheck

__all__ = ["AvroFormat"]

logger = logging.getLogger("reliamq")
CONTENT_TYPE = "application/avro"
ASYNCAPI_FORMAT = "application/vnd.apache.avro+json;version=1.9.0"
FASTAVRO_ERRORS = (ValueError, TypeError, LookupError, ArithmeticError, EOFError, RecursionError)
CAUSES_OF_LOSS = (
    "a secret is written as asterisks unless its field has a serializer; fields with exclude=True are omitted, and so "
    "are fields that only a subclass of the declared class has; a union of models needs a discriminator"
)
OTHER_NAMESPACE = (
    "topic '%s': record %s is read as %s, because their names differ only in the namespace; if that is right, add it "
    "to the schema's aliases, and otherwise give it a model of its own"
)


class _Upcast(bytes):
    """The body of a message after an upcast. Its fields stay Python values, which neither schema may describe."""

    fields: dict[str, Any]


class AvroFormat(FetchingFormat[AvroType | list[AvroType]]):
    """The format of one topic.

    Attributes:
        types: The parsed schema of each model.
    """

    has_fields = True
    has_upcasts = True
    resolves_fields = True
    finds_types = True
    fetches_schemas = True
    needs_registry = True

    def __init__(self, topic: Topic[Any], strategy: Strategy, schemas: Mapping[type, Schema]) -> None:
        super().__init__("Avro", CONTENT_TYPE, topic, strategy)
        self._schemas = schemas
        self.types = {model: self._parse_own(model, schema) for model, schema in schemas.items()}
        self._decoders: dict[tuple[AvroType, type | None, bool], Decoder] = {}
        self._matches: dict[AvroType, list[type]] = {}
        self._reported: set[str] = set()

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
        self.attach_serializers(lambda model: _AvroSerializer(self, model))

    def describe(self, model: type) -> tuple[str, Schema]:
        return self.types[model].name, self._schemas[model]

    def payload_of(self, model: type) -> Mapping[str, Any]:
        return {"schemaFormat": ASYNCAPI_FORMAT, "schema": self_contained(self._schemas[model])}

    # --- the writers' schemas --------------------------------------------------------------------------------------

    def own_writer(self, model: type) -> AvroType:
        return self.types[model]

    def parse_writer(self, schema_id: int, schema: Schema) -> AvroType | list[AvroType]:
        return parse(schema, is_writer=True)

    def forget_writers(self) -> None:
        super().forget_writers()
        self._decoders = {}
        self._matches = {}

    def writer_of(self, body: bytes) -> tuple[AvroType, int]:
        """Return the schema that a body was written with, and where its data starts. Raises ValueError."""
        schema_id = schema_id_of(body)
        writer = self.require_writer(schema_id)
        if not isinstance(writer, list):
            return writer, HEADER_BYTES

        # With the topic strategy, several types share a subject as the branches of a union
        index, start = read_long(body, HEADER_BYTES)
        if not 0 <= index < len(writer):
            raise ValueError(f"it has index {index}, but the union of schema {schema_id} has {len(writer)} branches")
        return writer[index], start

    # --- reading without a model -----------------------------------------------------------------------------------

    def find_type(self, message: Message) -> FoundType:
        body = message.body
        writer = self.writer_of(body)[0]
        models = self._models_of(writer, body)
        if not models:
            return FoundType(writer.name, writer.name)

        reader = self.types[models[-1]]
        if writer.name != reader.name and writer.name not in full_names(reader.schema):
            if self.topic.knows(writer.name) or writer.name in self.topic.reader.upcasts:
                return FoundType(writer.name, writer.name)
            if len(set(map(type_name, models))) > 1:
                names = " or ".join(self.types[model].name for model in models)
                advice = "add it to the aliases of one, or give it a model of its own"
                raise ValueError(f"its record {writer.name} could be {names}; {advice}")
            if writer.name not in self._reported:
                self._reported.add(writer.name)
                logger.warning(OTHER_NAMESPACE, self.topic.name, writer.name, reader.name)
        return FoundType(type_name(models[-1]), writer.name)

    def _models_of(self, writer: AvroType, body: bytes) -> list[type]:
        """Return the models whose schemas match the name of a writer's record most closely."""
        if writer not in self._matches:
            # If a union has both a.Event and b.Event, they are different types
            union = self.known_writer(schema_id_of(body))
            others = {branch.name for branch in union} if isinstance(union, list) else set()
            readers = [avro.schema for avro in self.types.values()]
            readers = [own for own in readers if own["name"] not in others or writer.name in full_names(own)]

            names = {schema["name"] for schema in best_matches(writer.schema, readers)}
            self._matches[writer] = [model for model, avro in self.types.items() if avro.name in names]
        return self._matches[writer]

    def fields_of(self, body: bytes, message_type: str) -> Any:
        if isinstance(body, _Upcast):
            return body.fields

        writer, start = self.writer_of(body)
        models = self._models_of(writer, body)
        return self.decoder(writer, models[0] if models else None, as_written=True).decode(body, start)

    def decoder(self, writer: AvroType, model: Any, *, as_written: bool = False) -> Decoder:
        """Return the decoder from a writer's schema to a model, which may be None with `as_written`."""
        key = (writer, model, as_written)
        if key not in self._decoders:
            root = None if as_written else Position.of(model)
            self._decoders[key] = Decoder(writer, self.types.get(model, writer), root, as_written=as_written)
        return self._decoders[key]

    def with_fields(self, fields: dict[str, Any]) -> bytes:
        body = _Upcast()
        body.fields = fields
        return body


class _AvroSerializer:
    content_type = CONTENT_TYPE

    def __init__(self, body_format: AvroFormat, model: type[BaseModel]) -> None:
        self._format = body_format
        self._model = model
        self._avro = body_format.types[model]
        self._unions = UnionCheck(model)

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
            raise ValueError(f"it cannot be written as Avro: {shortened(error)}") from error

        body = buffer.getvalue()
        received = self._read(body, self._avro, HEADER_BYTES)
        self._unions.check(model, received)
        lost = first_loss(model, received)
        if lost is not None:
            raise ValueError(f"field '{lost}' would not arrive unchanged: {CAUSES_OF_LOSS}")
        return body

    def deserialize(self, body: bytes) -> BaseModel:
        if isinstance(body, _Upcast):
            return validate_tagged(self._model, Position.of(self._model), body.fields)
        return self._read(body, *self._format.writer_of(body))

    def _read(self, body: bytes, writer: AvroType, start: int) -> BaseModel:
        decoder = self._format.decoder(writer, self._model)
        try:
            fields = decoder.decode(body, start)
        except Incompatible as error:
            problem = f"schema {schema_id_of(body)} is not compatible with this application's {self._avro.name}"
            raise ValueError(f"{problem}: {shortened(error)}") from error

        if decoder.has_tags:
            return validate_tagged(self._model, Position.of(self._model), fields)
        return validate(self._model, fields)
