"""Encodes messages for publishing, as AMQP 0-9-1 frames (specification, sections 4.2.3 and 4.2.6).

aiormq spends half of its publishing time on encoding. This module is faster because it encodes only what reliamq
publishes: persistent, mandatory messages whose headers are strings or bytes.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import lru_cache

__all__ = [
    "DEFAULT_FLAGS",
    "END",
    "HEADER",
    "HEADERS",
    "MAX_SHORT_STRING_BYTES",
    "METHOD",
    "TEXT_PROPERTIES",
    "Outgoing",
    "Properties",
    "encode_publish",
    "header_table",
    "media_type",
]

# Frame types, and the byte that ends every frame
METHOD = 1
HEADER = 2
BODY = 3
END = b"\xce"

# The class id, method id and flag of `basic.publish`
BASIC = 60
PUBLISH = 40
MANDATORY = 1

# Property flags
CONTENT_TYPE = 1 << 15
HEADERS = 1 << 13
DELIVERY_MODE = 1 << 12
MESSAGE_ID = 1 << 7
DEFAULT_FLAGS = CONTENT_TYPE | HEADERS | DELIVERY_MODE | MESSAGE_ID
"""The properties that reliamq sets on every message."""
TEXT_PROPERTIES = {
    "correlation-id": 1 << 10,
    "reply-to": 1 << 9,
    "message-id": MESSAGE_ID,
    "type": 1 << 5,
    "app-id": 1 << 3,
}
"""The string properties that a message on an external topic may have, with their flags, in wire order."""

PERSISTENT = 2
MAX_SHORT_STRING_BYTES = 255
"""The size limit of an AMQP short string, which holds names, routing keys and media types."""
FRAME_OVERHEAD = 8  # a frame's header and end byte

_frame_head = struct.Struct(">BHI")
_content_head = struct.Struct(">HHQH")
_long = struct.Struct(">I")


@dataclass(frozen=True, slots=True)
class Properties:
    """The AMQP properties of a message on an external topic, or of a request.

    Attributes:
        message_id: The `message-id` property.
        flags: The flags of all its properties.
        encoded: Its encoded string properties.
    """

    message_id: str
    flags: int
    encoded: bytes

    @classmethod
    def of(cls, texts: Mapping[str, str]) -> Properties:
        """Encode `message-id` and other `TEXT_PROPERTIES`. Raises ValueError for a value of over 255 bytes."""
        present = [name for name in TEXT_PROPERTIES if name in texts]
        flags = DEFAULT_FLAGS | sum(TEXT_PROPERTIES[name] for name in present)
        return cls(texts["message-id"], flags, b"".join(_short_string(texts[name].encode()) for name in present))


@dataclass(frozen=True, slots=True)
class Outgoing:
    """A message to publish, with its media type and headers already encoded.

    Attributes:
        properties: None if its only further property is the AMQP message id, which then holds the publish sequence
            number.
    """

    exchange: str
    routing_key: str
    media_type: bytes
    headers: bytes
    body: bytes
    properties: Properties | None = None


def _short_string(text: bytes) -> bytes:
    if len(text) > MAX_SHORT_STRING_BYTES:
        raise ValueError(f"{len(text)} bytes exceed the limit of {MAX_SHORT_STRING_BYTES}: {text[:40]!r}…")
    return bytes((len(text),)) + text


def header_table(headers: Iterable[tuple[str, str | bytes]]) -> bytes:
    """Encode headers as an AMQP table without its length. Raises ValueError for a name of over 255 bytes."""
    parts: list[bytes] = []
    for name, value in headers:
        data, kind = (value.encode(), b"S") if isinstance(value, str) else (value, b"x")
        parts += (_short_string(name.encode()), kind, _long.pack(len(data)), data)
    return b"".join(parts)


@lru_cache(maxsize=4096)
def _publish_method(channel: int, exchange: str, routing_key: str) -> bytes:
    payload = (
        struct.pack(">HHH", BASIC, PUBLISH, 0)
        + _short_string(exchange.encode())
        + _short_string(routing_key.encode())
        + bytes((MANDATORY,))
    )
    return _frame_head.pack(METHOD, channel, len(payload)) + payload + END


@lru_cache(maxsize=1024)
def media_type(text: str) -> bytes:
    """Encode a media type such as `application/json`. Raises ValueError if it is longer than 255 bytes."""
    return _short_string(text.encode())


def encode_publish(message: Outgoing, *, channel: int, message_id: bytes, frame_max: int) -> Iterator[bytes]:
    """Yield the frames that publish a message.

    Args:
        message: The message.
        channel: The channel number.
        message_id: The AMQP message id, unless the message has its own properties.
        frame_max: The maximum frame size in bytes.
    """
    yield _publish_method(channel, message.exchange, message.routing_key)

    media_type = message.media_type
    headers = message.headers
    body = message.body
    properties = message.properties
    if properties is None:
        flags = DEFAULT_FLAGS
        identity = _short_string(message_id)
    else:
        flags = properties.flags
        identity = properties.encoded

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

    max_payload = frame_max - FRAME_OVERHEAD
    for start in range(0, len(body), max_payload):
        part = body[start : start + max_payload]
        yield b"".join((_frame_head.pack(BODY, channel, len(part)), part, END))
