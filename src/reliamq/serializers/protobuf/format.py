"""Protobuf. Only `reliamq.serializers.Protobuf` imports this module, when it is used."""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Iterator, Mapping, Sequence
from functools import cache
from typing import Any

from google.protobuf import json_format
from google.protobuf.descriptor_pb2 import DescriptorProto, FileDescriptorProto
from google.protobuf.message import DecodeError, EncodeError, Message

from reliamq.schema_registry import Reference, Schema
from reliamq.serializers.framing import encode_indexes, is_framed, read_indexes
from reliamq.serializers.subjects import RegisteredFormat, Strategy
from reliamq.topics import Topic, type_name
from reliamq.topics.formats import FoundType

__all__ = ["ProtobufFormat"]

CONTENT_TYPE = "application/protobuf"
BUILT_IN_FILES = ("google/protobuf/", "google/type/", "confluent/")
"""A registry knows these imports, so they are not references."""
Indexes = tuple[int, ...]


class ProtobufFormat(RegisteredFormat):
    """The format of one topic. Without a strategy, bodies are written without the registry's header."""

    has_fields = True
    fields_need_type = True

    def __init__(self, topic: Topic[Any], strategy: Strategy | None) -> None:
        super().__init__("Protobuf", CONTENT_TYPE, topic, strategy)
        self.has_header = strategy is not None

        # Message indexes identify a type only within one file
        files = {model.DESCRIPTOR.file.name for model in topic.models}
        self.finds_types = self.has_header and len(files) == 1
        self._records = _records_in(topic.models[0].DESCRIPTOR.file)
        self._types = {model.DESCRIPTOR.full_name: type_name(model) for model in topic.models}

    def attach(self) -> None:
        self.check_subjects()
        self.topic._set_serializer(lambda model: _ProtobufSerializer(self, model), self)

    def describe(self, model: Any) -> tuple[str, Schema]:
        return model.DESCRIPTOR.full_name, _schema_of(model.DESCRIPTOR.file)

    def find_type(self, body: bytes) -> FoundType:
        if is_framed(body):
            indexes = read_indexes(body)[0]
            record = self._records.get(indexes) or f"message index {'.'.join(map(str, indexes[:10]))}"
        elif len(self._types) == 1:
            (record,) = self._types
        else:
            raise ValueError("it has no type: its body does not start with a schema id and message indexes")
        return FoundType(self._types.get(record, record), record)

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

        try:
            message = self._model.FromString(body[read_indexes(body)[1] :] if is_framed(body) else body)
        except DecodeError as error:
            raise ValueError(str(error)) from error

        if not message.IsInitialized():
            raise ValueError("it lacks a required field")
        return message


@cache
def _schema_of(file: Any) -> Schema:
    imports = [imported for imported in file.dependencies if not imported.name.startswith(BUILT_IN_FILES)]
    references = tuple(Reference(imported.name, imported.name, _schema_of(imported)) for imported in imports)
    return Schema("PROTOBUF", b64encode(file.serialized_pb).decode(), references)


def _records_in(file: Any) -> dict[Indexes, str]:
    """Return the full name of each message in a file, by its message indexes."""
    definition = FileDescriptorProto.FromString(file.serialized_pb)
    return dict(_walk(definition.message_type, (), definition.package))


def _walk(messages: Sequence[DescriptorProto], path: Indexes, scope: str) -> Iterator[tuple[Indexes, str]]:
    for index, message in enumerate(messages):
        name = f"{scope}.{message.name}".removeprefix(".")
        yield (*path, index), name
        yield from _walk(message.nested_type, (*path, index), name)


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
