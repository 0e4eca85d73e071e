"""Turns messages into AMQP messages and back, in the format of CloudEvents 1.0 (AMQP binding, binary mode).

An attribute of CloudEvents is a header with the prefix `cloudEvents:`, but the media type is the property
`content-type`.  Headers of reliamq's own have the prefix `reliamq-`.  A user's header gets an escaped name if it
could be taken for one of these, or for a header that the broker writes or acts on.  An unknown attribute is treated as
a user's header.  The AMQP `message-id` is the number of an attempt to publish.  It tells which message the broker
sends back because no queue receives it.

Other programs, and plugins of the broker, write headers of any type.  Numbers, truth values and times become text.
Tables and lists are left out.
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

__all__ = ["OURS", "fingerprint", "headers_of", "message_of", "number_in", "own_headers", "readable", "text_of"]

ATTRIBUTE, OURS, ESCAPED = "cloudEvents:", "reliamq-", "reliamq-header-"
KEY = OURS + "key"
ATTRIBUTE_OF = {ATTRIBUTE + name: name for name in ("id", "type", "source", "time", "sequence", "onlygroup")}
ALSO_WRITTEN = frozenset({ATTRIBUTE + "specversion"})
PARTITION_KEY = ATTRIBUTE + "partitionkey"
BROKERS = (
    *("x-death", "x-delivery-count", "x-acquired-count", "x-first-death-", "x-last-death-", "x-opt-", "x-stream-"),
    *("x-received-from", "x-shovelled"),
)
"""How the names of headers begin that RabbitMQ and its plugins write."""
LONGEST_READABLE, MOST_READABLE = 400, 50
LARGEST = 1e12
ACTED_ON = frozenset({"CC", "BCC"})
"""Headers that RabbitMQ takes for more addresses of a message."""


def headers_of(message: Message, more: Iterable[tuple[str, str | bytes]] = ()) -> bytes:
    """Encode the headers of a message.  Raises ValueError if the name of a header is longer than 255 bytes.

    more: headers of reliamq's own to add; their names begin with `reliamq-`.
    """
    # Spelt out instead of made from cloudevent_attributes, because every message pays for it
    parts: list[tuple[str, str | bytes]] = [("cloudEvents:id", message.id), ("cloudEvents:time", rfc3339(message.time))]
    if message.key is not None:
        parts.append(_key_header(message.key))
    if message.sequence is not None:
        parts.append(("cloudEvents:sequence", format_sequence(message.sequence)))
    if message.only_group is not None:
        parts.append(("cloudEvents:onlygroup", message.only_group))
    if message.headers:
        parts.extend((_escaped(name), value) for name, value in message.headers.items())
    parts.extend(more)
    return _headers_of_kind(message.type, message.source) + header_table(parts)


def _key_header(key: bytes) -> tuple[str, str | bytes]:
    try:
        return PARTITION_KEY, key.decode()
    except UnicodeDecodeError:
        return KEY, key


@lru_cache(maxsize=1000)
def _headers_of_kind(message_type: str, source: str) -> bytes:
    common = [("specversion", "1.0"), ("type", message_type), ("source", source)]
    return header_table((ATTRIBUTE + name, value) for name, value in common)


def _escaped(name: str) -> str:
    taken = name in ATTRIBUTE_OF or name in ALSO_WRITTEN or name == PARTITION_KEY or name in ACTED_ON
    return ESCAPED + name if taken or name.startswith((OURS, *BROKERS)) else name


def message_of(topic: str, content_type: str | None, body: bytes, headers: Mapping[str, object]) -> Message:
    """Make a message from what AMQP delivered.  Raises KeyError or ValueError if that is not a valid CloudEvent."""
    attributes: dict[str, str] = {}
    own: dict[str, str] = {}
    key: bytes | None = None
    for name, value in headers.items():
        if name == KEY and isinstance(value, bytes | bytearray):
            key = bytes(value)
            continue
        text = value if isinstance(value, str) else text_of(value)
        if text is None:
            continue
        attribute = ATTRIBUTE_OF.get(name)
        if attribute is not None:
            attributes[attribute] = text
        elif name == PARTITION_KEY:
            key = text.encode()
        elif name.startswith(ESCAPED):
            own[name.removeprefix(ESCAPED)] = text
        elif name not in ALSO_WRITTEN and not name.startswith((OURS, *BROKERS)):
            own[name] = text
    if content_type is not None:
        attributes["datacontenttype"] = content_type
    return message_from_attributes(topic, body, key, attributes, own)


def text_of(value: object) -> str | None:
    """Return the value of a header as CloudEvents writes it in text; None for a table, a list and the like."""
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, int | float | Decimal):
        return str(value)
    if isinstance(value, datetime):
        return rfc3339(value)
    return bytes(value).decode(errors="replace") if isinstance(value, bytes | bytearray) else None


def fingerprint(received: Received) -> str:
    """Return an id for a message that is no CloudEvent, which is the same for all its deliveries."""
    # The AMQP message id alone is not enough, because many programs count from 1 in each process
    headers = [(name, value) for name, value in received.headers.items() if not name.startswith(BROKERS)]
    said = repr((received.name, received.content_type, sorted(headers, key=str)))
    return blake2b(said.encode(errors="replace") + received.body, digest_size=16).hexdigest()


def number_in(text: object) -> float:
    """Return the number in the text of a header; 0 if there is none, or if it is negative or too large."""
    try:
        number = float(text) if isinstance(text, str) else 0.0
    except ValueError:
        return 0.0
    return number if 0 <= number < LARGEST else 0.0


def own_headers(headers: Mapping[str, object]) -> dict[str, object]:
    """Return the headers whose names begin with `reliamq-`, without this prefix."""
    return {name.removeprefix(OURS): value for name, value in headers.items() if name.startswith(OURS)}


def readable(headers: Mapping[str, object]) -> dict[str, str]:
    """Return headers as texts for people, cut so that they fit into a dead letter."""
    texts = {name: value if isinstance(value, str) else repr(value) for name, value in headers.items()}
    return {name: text[:LONGEST_READABLE] for name, text in list(texts.items())[:MOST_READABLE]}
