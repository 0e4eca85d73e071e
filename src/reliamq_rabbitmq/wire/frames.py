"""Encodes messages for publishing, as AMQP 0-9-1 frames (specification, sections 4.2.3 and 4.2.6).

The client aiormq can do this too, but spends half of its time for publishing on it.  This module is faster because it
encodes only what reliamq publishes: persistent, mandatory messages whose headers are text or bytes.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import lru_cache

__all__ = [
    "END",
    "HEADER",
    "HEADERS",
    "LONGEST_SHORT",
    "METHOD",
    "OUR_FLAGS",
    "TEXT_PROPERTIES",
    "Outgoing",
    "Properties",
    "header_table",
    "media_type",
    "publishing",
]

METHOD, HEADER, BODY, END = 1, 2, 3, b"\xce"
BASIC, PUBLISH = 60, 40
MANDATORY = 1
CONTENT_TYPE, HEADERS, DELIVERY_MODE, MESSAGE_ID = 1 << 15, 1 << 13, 1 << 12, 1 << 7
OUR_FLAGS = CONTENT_TYPE | HEADERS | DELIVERY_MODE | MESSAGE_ID
"""The properties that a message of reliamq has."""
TEXT_PROPERTIES = {
    "correlation-id": 1 << 10,
    "reply-to": 1 << 9,
    "message-id": MESSAGE_ID,
    "type": 1 << 5,
    "app-id": 1 << 3,
}
"""The properties that a message for another program may have, with their flags, in the order of their encoding."""
PERSISTENT = 2
LONGEST_SHORT = 255
"""Bytes of a short string: names, routing keys, media types."""
_frame_head = struct.Struct(">BHI")
_content_head = struct.Struct(">HHQH")
_long = struct.Struct(">I")
OVERHEAD = 8  # a frame's head and end


@dataclass(frozen=True, slots=True)
class Properties:
    """The properties of a message for another program.  flags: of all that it has.  encoded: its text properties."""

    message_id: str
    flags: int
    encoded: bytes

    @classmethod
    def of(cls, texts: Mapping[str, str]) -> Properties:
        """Encode `message-id` and other `TEXT_PROPERTIES`.  Raises ValueError for a text of over 255 bytes."""
        given = [name for name in TEXT_PROPERTIES if name in texts]
        flags = OUR_FLAGS | sum(TEXT_PROPERTIES[name] for name in given)
        return cls(texts["message-id"], flags, b"".join(_short(texts[name].encode()) for name in given))


@dataclass(frozen=True, slots=True)
class Outgoing:
    """A message to publish.  Its media type and its headers are already encoded for AMQP.

    properties: None if the message has only an AMQP message id, which is the number of the attempt to publish it.
    """

    exchange: str
    routing_key: str
    media_type: bytes
    headers: bytes
    body: bytes
    properties: Properties | None = None


def _short(text: bytes) -> bytes:
    if len(text) > LONGEST_SHORT:
        raise ValueError(f"{len(text)} bytes, at most {LONGEST_SHORT}: {text[:40]!r}…")
    return bytes((len(text),)) + text


def header_table(headers: Iterable[tuple[str, str | bytes]]) -> bytes:
    """Encode headers as an AMQP table without its length.  Raises ValueError if a name is longer than 255 bytes."""
    parts: list[bytes] = []
    for name, value in headers:
        data, kind = (value.encode(), b"S") if isinstance(value, str) else (value, b"x")
        parts += (_short(name.encode()), kind, _long.pack(len(data)), data)
    return b"".join(parts)


@lru_cache(maxsize=4096)
def _method(channel: int, exchange: str, routing_key: str) -> bytes:
    payload = (
        struct.pack(">HHH", BASIC, PUBLISH, 0)
        + _short(exchange.encode())
        + _short(routing_key.encode())
        + bytes((MANDATORY,))
    )
    return _frame_head.pack(METHOD, channel, len(payload)) + payload + END


@lru_cache(maxsize=1024)
def media_type(text: str) -> bytes:
    """Encode a media type such as `application/json`.  Raises ValueError if it is longer than 255 bytes."""
    return _short(text.encode())


def publishing(message: Outgoing, *, channel: int, name: bytes, frame_max: int) -> Iterator[bytes]:
    """Yield the frames that publish a message.

    name: the AMQP message id, unless the message has properties of its own.  frame_max: the most bytes of a frame.
    """
    yield _method(channel, message.exchange, message.routing_key)
    media_type, headers, body = message.media_type, message.headers, message.body
    own = message.properties
    flags, identity = (OUR_FLAGS, _short(name)) if own is None else (own.flags, own.encoded)
    size = 14 + len(media_type) + 4 + len(headers) + 1 + len(identity)
    yield b"".join(
        (
            _frame_head.pack(HEADER, channel, size),
            _content_head.pack(BASIC, 0, len(body), flags),
            media_type,
            _long.pack(len(headers)),
            headers,
            bytes((PERSISTENT,)),
            identity,
            END,
        )
    )
    room = frame_max - OVERHEAD
    for start in range(0, len(body), room):
        part = body[start : start + room]
        yield b"".join((_frame_head.pack(BODY, channel, len(part)), part, END))
