"""Generates the AsyncAPI document of an application. The output is deterministic."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Any
from urllib.parse import quote
from zlib import crc32

from reliamq.app import Internals, Reliamq
from reliamq.asyncapi.schemas import Model, generate_schemas
from reliamq.spi.messages import JSON
from reliamq.topics import Plain, Topic
from reliamq.topics.formats import JSON_FORMAT
from reliamq.topics.keys.samples import sample_key
from reliamq.topics.reading.reader import MessageType

__all__ = ["KEYS", "UPCASTS", "document_of"]

UPCASTS = "x-reliamq-upcasts"
"""The channel field that lists the message types for which the application has upcasts."""
KEYS = "x-reliamq-keys"
"""The channel field with the `KeySample` of each message type, or null for a type that has none."""
Json = dict[str, Any]


def document_of(app: Reliamq, *, title: str, version: str = "1") -> Json:
    """Return the AsyncAPI 3.0 document of an application as JSON values, without listing or contacting any server.

    Each topic is a channel, and each consumer group with handlers is a receive operation. Publishers are not declared,
    so every topic also gets a send operation, except external topics that the application consumes. The topics of
    schedules and sagas are internal, and are omitted.

    Key functions are called on generated messages, so that `breaking_changes` can recognize a changed key.

    Args:
        app: The application.
        title: The application's title, for the `info` section.
        version: The application's version, for the `info` section.
    """
    topics = [app.topics[name] for name in Internals(app).user_topics]
    json_models = {
        declared.model: declared.json.writes_aliases
        for topic in topics
        for _, declared in sorted(topic.reader.by_type.items())
        if declared.json is not None and topic.reader.format.payload_of(declared.model) is None
    }
    references, schemas = generate_schemas(json_models)

    return {
        "asyncapi": "3.0.0",
        "info": {"title": title, "version": version},
        "defaultContentType": JSON,
        "channels": {_to_key(topic.name): _channel(topic, references) for topic in topics},
        "operations": {name: operation for topic in topics for name, operation in _operations(app, topic)},
        "components": {"schemas": schemas},
    }


def _to_key(name: str) -> str:
    """Convert a name to a valid and unique key in the document."""
    if re.fullmatch(r"[\w.-]+", name, re.ASCII):
        return name

    sanitized = re.sub(r"[^\w-]", "_", name, flags=re.ASCII)
    return f"{sanitized}-{crc32(name.encode()):08x}"


def _channel(topic: Topic[Any], references: Mapping[Model, Json]) -> Json:
    types = sorted(topic.reader.by_type.items())
    is_plain = isinstance(topic.foreign, Plain)
    plain_format = "plain JSON" if topic.reader.format is JSON_FORMAT else "plain, without an envelope"
    message_format = plain_format if is_plain else "CloudEvents, whose attribute `type` is their name"

    channel: Json = {
        "address": quote(topic.name, safe="".join(set(topic.name) - set("{}?#"))),  # reserved in an address
        "description": f"Messages are {message_format}.",
        "messages": {_to_key(name): _message(topic, declared, references) for name, declared in types},
        KEYS: {name: _key_sample(topic, declared) for name, declared in types},
    }
    if topic.reader.upcasts:
        channel[UPCASTS] = sorted(topic.reader.upcasts)
    return channel


def _key_sample(topic: Topic[Any], message_type: MessageType) -> Json | None:
    sample = sample_key(topic.key, message_type.model)
    return None if sample is None else {"checksum": sample.checksum, "fields": dict(sample.fields)}


def _message(topic: Topic[Any], message_type: MessageType, references: Mapping[Model, Json]) -> Json:
    payload = topic.reader.format.payload_of(message_type.model) or references.get(message_type.model, {})
    message: Json = {"name": message_type.name, "payload": payload}
    if message_type.serializer.content_type != JSON:
        message["contentType"] = message_type.serializer.content_type
    return message


def _operations(app: Reliamq, topic: Topic[Any]) -> Iterator[tuple[str, Json]]:
    handlers = [handler for handler in app.handlers if handler.topic is topic]
    if topic.foreign is None or not handlers:
        yield f"send.{_to_key(topic.name)}", _operation("send", topic, list(topic.reader.by_type))

    for group in sorted({handler.group for handler in handlers}):
        types = [handler.message_type for handler in handlers if handler.group == group]
        operation = _operation("receive", topic, types) | {"summary": f"Group {group} handles these messages."}
        yield f"receive.{_to_key(topic.name)}.by.{_to_key(group)}", operation


def _operation(action: str, topic: Topic[Any], types: list[str]) -> Json:
    channel = f"#/channels/{_to_key(topic.name)}"
    messages = [{"$ref": f"{channel}/messages/{_to_key(name)}"} for name in sorted(types)]
    return {"action": action, "channel": {"$ref": channel}, "messages": messages}
