"""Writes the AsyncAPI document of an application.  The same declarations always give the same document."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Any
from urllib.parse import quote
from zlib import crc32

from reliamq.app import Reliamq
from reliamq.asyncapi.schemas import Model, schemas_of
from reliamq.spi.messages import JSON
from reliamq.topics import Plain, Topic
from reliamq.topics.reading import MessageType

__all__ = ["UPCASTS", "document_of"]

UPCASTS = "x-reliamq-upcasts"
"""The field of a channel with the types whose old messages the application brings up to date."""
Json = dict[str, Any]


def document_of(app: Reliamq, *, title: str, version: str = "1") -> Json:
    """Return the AsyncAPI 3.0 document of an application, as JSON values.  It names no server, and connects to none.

    Each topic is a channel, and each group with handlers an operation that receives.  Each topic also has one that
    sends, except a foreign topic that the application handles: no declaration says who publishes.  The topics of
    schedules are left out, because no other program uses them.
    title, version: of the application, for the document's `info`.
    """
    topics = [app.topics[name] for name in sorted(app.topics) if name not in app.schedules]
    kinds = [kind for topic in topics for _, kind in sorted(topic.reader.by_type.items())]
    references, schemas = schemas_of({kind.model: kind.json.writes_aliases for kind in kinds})
    return {
        "asyncapi": "3.0.0",
        "info": {"title": title, "version": version},
        "defaultContentType": JSON,
        "channels": {_id_of(topic.name): _channel(topic, references) for topic in topics},
        "operations": {name: operation for topic in topics for name, operation in _operations(app, topic)},
        "components": {"schemas": schemas},
    }


def _id_of(name: str) -> str:
    """Return a name that may be a key in the document, and that no other name gets."""
    plain = re.sub(r"[^\w-]", "_", name, flags=re.ASCII)
    return name if re.fullmatch(r"[\w.-]+", name, re.ASCII) else f"{plain}-{crc32(name.encode()):08x}"


def _channel(topic: Topic[Any], references: Mapping[Model, Json]) -> Json:
    kinds = sorted(topic.reader.by_type.items())
    how = "plain JSON" if isinstance(topic.foreign, Plain) else "CloudEvents, whose attribute `type` is their name"
    return {
        "address": quote(topic.name, safe="".join(set(topic.name) - set("{}?#"))),  # these have a meaning in an address
        "description": f"Messages are {how}.",
        "messages": {_id_of(name): _message(kind, references[kind.model]) for name, kind in kinds},
        **({UPCASTS: sorted(topic.reader.upcasts)} if topic.reader.upcasts else {}),
    }


def _message(message_type: MessageType, payload: Json) -> Json:
    message: Json = {"name": message_type.name, "payload": payload}
    if message_type.serializer.content_type != JSON:
        message["contentType"] = message_type.serializer.content_type
    return message


def _operations(app: Reliamq, topic: Topic[Any]) -> Iterator[tuple[str, Json]]:
    handlers = [handler for handler in app.handlers if handler.topic is topic]
    if topic.foreign is None or not handlers:
        yield f"send.{_id_of(topic.name)}", _operation("send", topic, list(topic.reader.by_type))
    for group in sorted({handler.group for handler in handlers}):
        types = [handler.message_type for handler in handlers if handler.group == group]
        receiving = _operation("receive", topic, types) | {"summary": f"Group {group} handles these messages."}
        yield f"receive.{_id_of(topic.name)}.by.{_id_of(group)}", receiving


def _operation(action: str, topic: Topic[Any], types: list[str]) -> Json:
    channel = f"#/channels/{_id_of(topic.name)}"
    messages = [{"$ref": f"{channel}/messages/{_id_of(name)}"} for name in sorted(types)]
    return {"action": action, "channel": {"$ref": channel}, "messages": messages}
