"""Converts between messages and AMQP messages in the CloudEvents 1.0 format (AMQP binding, binary mode).

Each CloudEvents attribute is a header with the prefix `cloudEvents:`, except for the media type, which is the property
`content-type`. reliamq's internal headers have the prefix `reliamq-`. A user header is escaped if its name could be
mistaken for one of these, or for a header that the broker writes or interprets. An unknown attribute is treated as a
user header. The AMQP `message-id` is the publish sequence number, which identifies the message in a `basic.return`.

External publishers and broker plugins write headers of any type. Numbers, booleans and timestamps become strings, and
tables and arrays are dropped.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from datetime import datetime
from decimal import Decimal
from functools import lru_cache
from hashlib import blake2b

from reliamq.spi import Message, message_from_attributes, rfc3339
from reliamq.spi.messages import format_sequence
from reliamq_rabbitmq.wire.channel import Received
from reliamq_rabbitmq.wire.frames import header_table

__all__ = [
    "INTERNAL_PREFIX",
    "decode_message",
    "display_headers",
    "encode_headers",
    "fingerprint",
    "header_to_string",
    "internal_headers",
    "parse_number",
]

ATTRIBUTE_PREFIX = "cloudEvents:"
INTERNAL_PREFIX = "reliamq-"
ESCAPE_PREFIX = "reliamq-header-"
BINARY_KEY_HEADER = INTERNAL_PREFIX + "key"
ATTRIBUTE_BY_HEADER = {
    ATTRIBUTE_PREFIX + name: name for name in ("id", "type", "source", "time", "sequence", "onlygroup")
}
CONSTANT_HEADERS = frozenset({ATTRIBUTE_PREFIX + "specversion"})
PARTITION_KEY = ATTRIBUTE_PREFIX + "partitionkey"
BROKER_PREFIXES = (
    "x-death",
    "x-delivery-count",
    "x-acquired-count",
    "x-first-death-",
    "x-last-death-",
    "x-opt-",
    "x-stream-",
    "x-received-from",
    "x-shovelled",
)
"""The prefixes of headers that RabbitMQ and its plugins write."""
MAX_DISPLAY_LENGTH = 400
MAX_DISPLAY_HEADERS = 50
MAX_NUMBER = 1e12
ROUTING_HEADERS = frozenset({"CC", "BCC"})
"""Headers that RabbitMQ interprets as additional routing keys (sender-selected distribution)."""


def encode_headers(message: Message, extra: Iterable[tuple[str, str | bytes]] = ()) -> bytes:
    """Encode the headers of a message.

    Args:
        message: The message.
        extra: Internal headers to add, whose names begin with `reliamq-`.

    Raises:
        ValueError: A header name is longer than 255 bytes.
    """
    # Does not call `cloudevent_attributes`, because this runs for every message
    parts: list[tuple[str, str | bytes]] = [("cloudEvents:id", message.id), ("cloudEvents:time", rfc3339(message.time))]
    if message.key is not None:
        parts.append(_key_header(message.key))
    if message.sequence is not None:
        parts.append(("cloudEvents:sequence", format_sequence(message.sequence)))
    if message.only_group is not None:
        parts.append(("cloudEvents:onlygroup", message.only_group))
    if message.headers:
        parts.extend((_escape(name), value) for name, value in message.headers.items())
    parts.extend(extra)
    return _encode_common_headers(message.type, message.source) + header_table(parts)


def _key_header(key: bytes) -> tuple[str, str | bytes]:
    try:
        return PARTITION_KEY, key.decode()
    except UnicodeDecodeError:
        return BINARY_KEY_HEADER, key


@lru_cache(maxsize=1000)
def _encode_common_headers(message_type: str, source: str) -> bytes:
    common = [("specversion", "1.0"), ("type", message_type), ("source", source)]
    return header_table((ATTRIBUTE_PREFIX + name, value) for name, value in common)


def _escape(name: str) -> str:
    reserved = (
        name in ATTRIBUTE_BY_HEADER or name in CONSTANT_HEADERS or name == PARTITION_KEY or name in ROUTING_HEADERS
    )
    return ESCAPE_PREFIX + name if reserved or name.startswith((INTERNAL_PREFIX, *BROKER_PREFIXES)) else name


def decode_message(topic: str, content_type: str | None, body: bytes, headers: Mapping[str, object]) -> Message:
    """Decode a delivery. Raises KeyError or ValueError if it is not a valid CloudEvent."""
    attributes: dict[str, str] = {}
    user_headers: dict[str, str] = {}
    key: bytes | None = None

    for name, value in headers.items():
        if name == BINARY_KEY_HEADER and isinstance(value, bytes | bytearray):
            key = bytes(value)
            continue

        text = value if isinstance(value, str) else header_to_string(value)
        if text is None:
            continue

        attribute = ATTRIBUTE_BY_HEADER.get(name)
        if attribute is not None:
            attributes[attribute] = text
        elif name == PARTITION_KEY:
            key = text.encode()
        elif name.startswith(ESCAPE_PREFIX):
            user_headers[name.removeprefix(ESCAPE_PREFIX)] = text
        elif name not in CONSTANT_HEADERS and not name.startswith((INTERNAL_PREFIX, *BROKER_PREFIXES)):
            user_headers[name] = text

    if content_type is not None:
        attributes["datacontenttype"] = content_type
    return message_from_attributes(topic, body, key, attributes, user_headers)


def header_to_string(value: object) -> str | None:
    """Return a header value in its CloudEvents string form, or None for a table, an array and the like."""
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, int | float | Decimal):
        return str(value)
    if isinstance(value, datetime):
        return rfc3339(value)
    return bytes(value).decode(errors="replace") if isinstance(value, bytes | bytearray) else None


def fingerprint(received: Received) -> str:
    """Return an id for a message that is not a CloudEvent. The id is stable across redeliveries."""
    # The AMQP message id alone is not unique, because many publishers count from 1 in each process
    headers = [(name, value) for name, value in received.headers.items() if not name.startswith(BROKER_PREFIXES)]
    metadata = repr((received.message_id, received.content_type, sorted(headers, key=str)))
    return blake2b(metadata.encode(errors="replace") + received.body, digest_size=16).hexdigest()


def parse_number(text: object) -> float:
    """Parse a numeric header. Return 0 if it is missing, malformed, negative or too large."""
    try:
        number = float(text) if isinstance(text, str) else 0.0
    except ValueError:
        return 0.0
    return number if 0 <= number < MAX_NUMBER else 0.0


def internal_headers(headers: Mapping[str, object]) -> dict[str, object]:
    """Return the headers whose names begin with `reliamq-`, without this prefix."""
    return {
        name.removeprefix(INTERNAL_PREFIX): value for name, value in headers.items() if name.startswith(INTERNAL_PREFIX)
    }


def display_headers(headers: Mapping[str, object]) -> dict[str, str]:
    """Return headers as display strings, truncated so that they fit into a dead letter."""
    texts = {name: value if isinstance(value, str) else repr(value) for name, value in headers.items()}
    return {name: text[:MAX_DISPLAY_LENGTH] for name, text in list(texts.items())[:MAX_DISPLAY_HEADERS]}
