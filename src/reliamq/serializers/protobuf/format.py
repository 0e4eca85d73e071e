"""Writes and reads Protobuf. On an external topic, the writer's schema determines which message a body is."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from google.protobuf import json_format
from google.protobuf.message import DecodeError, EncodeError, Message

from reliamq.serializers.framing import (
    HEADER_BYTES,
    encode_indexes,
    is_framed,
    read_id_header,
    read_indexes,
    schema_id_of,
)
from reliamq.serializers.protobuf.matching import UNKNOWN_INDEX, UNREADABLE_HEADER, Matcher
from reliamq.serializers.protobuf.resolution import Writer, describe_indexes
from reliamq.serializers.protobuf.schemas import Definitions, Indexes, definitions_of, schema_of
from reliamq.serializers.schema_registry import Schema
from reliamq.serializers.subjects import Strategy
from reliamq.serializers.writers import ID_HEADER, ID_IN_HEADER, NO_REGISTRY, UNCHECKED, FetchingFormat
from reliamq.spi import Message as Received
from reliamq.topics import Plain, Topic, type_name
from reliamq.topics.formats import FoundType

__all__ = ["ProtobufFormat"]

CONTENT_TYPE = "application/protobuf"
IGNORED_ID = UNCHECKED + "it has a schema id, but the serializer has registry=False"
EMPTY_BODY = "an empty body, which may be a tombstone, is read as a message with default values"
WRONG_GUESS = (
    "schema {} has {} at another index than this application's file, and the broker cannot wait for a schema, so "
    "the first messages may be handled out of order; take the key from a header, or update the generated classes"
)


class ProtobufFormat(FetchingFormat[Writer]):
    """The format of one topic. Without a strategy, bodies are written without the registry's header."""

    has_fields = True
    fields_need_type = True
    misread_content_types = ("application/avro",)

    def __init__(self, topic: Topic[Any], strategy: Strategy | None) -> None:
        super().__init__("Protobuf", CONTENT_TYPE, topic, strategy)
        self.has_header = strategy is not None
        self.finds_types = self.has_header
        self.fetches_schemas = self.has_header and self.has_untyped_messages

        # Without the writer's schema, message indexes can only be looked up in a single file
        has_one_file = len({model.DESCRIPTOR.file.name for model in topic.models}) == 1
        self.guesses_types = self.fetches_schemas and has_one_file
        self.needs_registry = self.fetches_schemas and not has_one_file
        self._has_guessed = False

        self._records = _records_in(topic.models[0].DESCRIPTOR.file)
        self._types = {model.DESCRIPTOR.full_name: type_name(model) for model in topic.models}
        self._matcher = Matcher(topic.models[0], self._records)
        self._own_writers = {
            model: self._create_writer(model.DESCRIPTOR.file.name, definitions_of(model.DESCRIPTOR.file))
            for model in topic.models
        }

    def attach(self) -> None:
        self.attach_serializers(lambda model: _ProtobufSerializer(self, model))

    def describe(self, model: Any) -> tuple[str, Schema]:
        return model.DESCRIPTOR.full_name, schema_of(model.DESCRIPTOR.file)

    def own_writer(self, model: type) -> Writer:
        return self._own_writers[model]

    def forget_writers(self) -> None:
        super().forget_writers()
        self._matcher = Matcher(self.topic.models[0], self._records)

    def parse_writer(self, schema_id: int, schema: Schema) -> Writer:
        return self._create_writer(f"schema {schema_id}", Definitions(schema))

    def _create_writer(self, name: str, definitions: Definitions) -> Writer:
        return Writer(name, definitions, self.topic.models, self.warn_once)

    def find_type(self, message: Received) -> FoundType:
        body = message.body
        if is_framed(body):
            record = self._find_record(schema_id_of(body), read_indexes(body)[0])
        elif ID_HEADER in message.headers and self.needs_registry:
            raise ValueError(ID_IN_HEADER)
        elif len(self._types) == 1:
            self._check_only_class(message)
            (record,) = self._types
        elif ID_HEADER in message.headers:
            record = self._find_in_own_file(message.headers[ID_HEADER])
        else:
            raise ValueError("it has no type: its body does not start with a schema id and message indexes")
        return FoundType(self._types.get(record, record), record)

    def assume_type(self, message: Received, only_type: str) -> str:
        self._check_only_class(message)
        return only_type

    def _check_only_class(self, message: Received) -> None:
        """Raise ValueError if a message seems to be another one. That is uncertain, so it must not be skipped."""
        body = message.body
        if is_framed(body):
            indexes, start = read_indexes(body)
            self._matcher.check(body[:HEADER_BYTES], indexes, body[start:])
        elif ID_HEADER in message.headers:
            try:
                schema_id, indexes = read_id_header(message.headers[ID_HEADER])
            except ValueError:
                self._matcher.check_without_index(body)
            else:
                self._matcher.check(schema_id, indexes, body)

    def _find_in_own_file(self, header: str) -> str:
        """Return the full name that the message indexes of a header have in the generated file."""
        try:
            _, indexes = read_id_header(header)
        except ValueError as error:
            raise ValueError(UNREADABLE_HEADER) from error

        if indexes not in self._records:  # it may be a class that has moved, so it must not be skipped as unknown
            raise ValueError(UNKNOWN_INDEX.format(describe_indexes(indexes)))
        return self._records[indexes]

    def _find_record(self, schema_id: int, indexes: Indexes) -> str:
        if not self.needs_registry and self.known_writer(schema_id) is None:
            if self.registry is None:
                self.warn_once(NO_REGISTRY)
            if self.registry is None or self._is_looked_up(schema_id):
                return self._records.get(indexes) or describe_indexes(indexes)

        record = self.require_writer(schema_id).resolve(indexes)
        if self._has_guessed and record in self._types and record != self._guess_record(indexes):
            self.warn_once(WRONG_GUESS.format(schema_id, record))
        return record

    def guess_type(self, body: bytes) -> str:
        self._has_guessed = True
        return self._types[self._guess_record(read_indexes(body)[0])]

    def _guess_record(self, indexes: Indexes) -> str:
        record = self._records.get(indexes, "")
        return record if record in self._types else next(iter(self._types))

    def check_writer(self, schema_id: int, indexes: Indexes, data: bytes, model: type) -> None:
        """Raise ValueError if the schema of an external message shows that a class would misread it."""
        if not self.has_header:
            self.warn_once(IGNORED_ID)

        if (writer := self.known_writer(schema_id)) is not None:
            writer.check(indexes, model)
        elif self.registry is None or self._is_looked_up(schema_id):  # otherwise the schema is yet to be fetched
            self._check_selected_class(indexes, data, model)

    def check_headers(self, message: Received, model: type) -> None:
        if ID_HEADER not in message.headers or is_framed(message.body):
            return
        if not self.has_header:
            self.warn_once(IGNORED_ID)

        try:
            _, indexes = read_id_header(message.headers[ID_HEADER])
        except ValueError:  # nothing contradicts the type of the message
            return
        self._check_selected_class(indexes, message.body, model)

    def _check_selected_class(self, indexes: Indexes, data: bytes, model: Any) -> None:
        """Check a type function with only one choice. Any other type comes from the message, and outweighs the file."""
        external = self.topic.foreign
        if not isinstance(external, Plain) or not callable(external.type) or len(self._types) > 1:
            return

        record = self._records.get(indexes)
        if record is not None and record not in self._types and not self._matcher.fits_better(data, [record]):
            self.own_writer(model).check(indexes, model)

    def can_read(self, message_type: str) -> bool:
        return self.topic.knows(message_type)

    def fields_of(self, body: bytes, message_type: str) -> Any:
        types = self.topic.reader.by_type
        declared = types.get(message_type) if message_type else next(iter(types.values()))
        if declared is None:
            raise ValueError(f"the topic has no class for type '{message_type}'")
        return _fields_of(declared.serializer.deserialize(body))

    def parse_json(self, text: bytes, model: type) -> Any:
        try:
            return json_format.Parse(text, model())
        except json_format.ParseError as error:
            raise ValueError(" ".join(str(error).split())) from error

    def json_fields(self, model: Any) -> list[str]:
        return [field.name for field in model.DESCRIPTOR.fields]

    def payload_of(self, model: Any) -> Mapping[str, Any]:
        # AsyncAPI embeds the source of a .proto file, which a generated class does not have
        return {"description": f"The Protobuf message {model.DESCRIPTOR.full_name} in {model.DESCRIPTOR.file.name}."}


class _ProtobufSerializer:
    content_type = CONTENT_TYPE

    def __init__(self, body_format: ProtobufFormat, model: type[Message]) -> None:
        self._format = body_format
        self._model = model
        self._is_external = body_format.topic.foreign is not None

        records = _records_in(model.DESCRIPTOR.file)
        self._indexes = encode_indexes(next(path for path in records if records[path] == model.DESCRIPTOR.full_name))

    def serialize(self, model: Message) -> bytes:
        header = self._format.header_of(self._model) + self._indexes if self._format.has_header else b""
        try:
            data = model.SerializeToString()
            self._model.FromString(data)  # the parser has a lower limit on nesting than the writer
        except (EncodeError, DecodeError) as error:
            raise ValueError(str(error)) from error
        return header + data

    def deserialize(self, body: bytes) -> Message:
        if not body and self._format.has_header:  # a tombstone must not become a message with default values
            raise ValueError("it is empty")
        if not body and isinstance(self._format.topic.foreign, Plain):
            self._format.warn_once(EMPTY_BODY)

        start = 0
        if is_framed(body):
            indexes, start = read_indexes(body)
            if self._is_external:
                self._format.check_writer(schema_id_of(body), indexes, body[start:], self._model)

        try:
            message = self._model.FromString(body[start:])
        except DecodeError as error:
            raise ValueError(str(error)) from error

        if not message.IsInitialized():
            raise ValueError("it lacks a required field")
        return message


def _records_in(file: Any) -> dict[Indexes, str]:
    """Return the full name of each message in a generated file, by its message indexes."""
    return {indexes: name for indexes, (name,) in definitions_of(file).records.items()}


def _fields_of(message: Message) -> dict[str, Any]:
    """Return a message as a dict. A field that tracks its presence is omitted if it is not set.

    `json_format.MessageToDict` turns 64-bit numbers into text, and fails on an `Any` whose class is not imported.
    """
    fields = [field for field in message.DESCRIPTOR.fields if not field.has_presence or message.HasField(field.name)]
    return {field.name: _to_builtin(getattr(message, field.name)) for field in fields}


def _to_builtin(value: Any) -> Any:
    if isinstance(value, Message):
        return _fields_of(value)
    if isinstance(value, Mapping):
        return {key: _to_builtin(item) for key, item in value.items()}
    return value if isinstance(value, str | bytes | int | float) else [_to_builtin(item) for item in value]
