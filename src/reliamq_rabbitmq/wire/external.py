"""Converts between messages and the AMQP messages of an external topic (C13).

`Message` has only headers, so the routing key and the AMQP properties appear as headers such as `message-id`.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import replace
from hashlib import blake2b

from reliamq.parts.shares import foreign_message
from reliamq.spi import Foreign, Message
from reliamq_rabbitmq.wire.channel import Received
from reliamq_rabbitmq.wire.frames import (
    MAX_SHORT_STRING_BYTES,
    TEXT_PROPERTIES,
    Outgoing,
    Properties,
    header_table,
    media_type,
)
from reliamq_rabbitmq.wire.records import (
    ATTRIBUTE_PREFIX,
    ROUTING_HEADERS,
    decode_message,
    encode_headers,
    header_to_string,
)

__all__ = ["decode_external", "encode_external"]

ROUTING_KEY = "routing-key"
"""The header that represents the routing key."""
JMS_ATTRIBUTE = "cloudEvents_"
"""The alternative CloudEvents attribute prefix, which exists because JMS allows no colon in names."""
DELIVERY_COUNTERS = frozenset({"x-delivery-count", "x-acquired-count"})
"""Headers that the broker changes with each delivery."""
PROPERTIES = {
    name: "message_type" if name == "type" else name.replace("-", "_")
    for name in (*TEXT_PROPERTIES, "content-type", "content-encoding", "expiration", "priority", "timestamp", "user-id")
}
"""The AMQP properties that are read, as a mapping from header name to pamqp attribute."""


# --- reading ----------------------------------------------------------------------------------------------------------


def decode_external(topic: str, received: Received, external: Foreign) -> tuple[Message, str]:
    """Decode a delivery, and return the message and a tracking id that is stable across redeliveries.

    The message id cannot serve as the tracking id: messages of different types may share an id, and a user's id
    function may generate a new one for each delivery.
    """
    raw = _raw_message(topic, received)
    event = None if external.plain else _binary_event(raw, received)
    return external.read(event or raw), raw.id


def _raw_message(topic: str, received: Received) -> Message:
    """Return a delivery as a message without a type, whose id is a hash of its headers and body."""
    headers = _headers(received)
    digest = blake2b(repr(sorted(headers.items())).encode() + received.body, digest_size=16).hexdigest()
    message = foreign_message(topic, digest, "rabbitmq", received.body, headers)
    key = received.routing_key.encode() or None
    content_type = received.content_type or message.content_type
    return replace(message, key=key, content_type=content_type)


def _headers(received: Received) -> Mapping[str, str]:
    """Return the routing key, properties and headers as strings. A header overrides a property of the same name."""
    properties = {name: getattr(received.properties, field, None) for name, field in PROPERTIES.items()}
    values = {ROUTING_KEY: received.routing_key or None, **properties, **received.headers}
    return {
        name: _to_string(value) for name, value in values.items() if value is not None and name not in DELIVERY_COUNTERS
    }


def _to_string(value: object) -> str:
    """Return a value as a string, and a table or an array as JSON."""
    if isinstance(value, bytes | bytearray):  # may be an id, so different bytes must give different strings
        return value.decode(errors="backslashreplace")
    text = value if isinstance(value, str) else header_to_string(value)
    return json.dumps(value, default=_to_string) if text is None else text


def _binary_event(raw: Message, received: Received) -> Message | None:
    """Return the binary-mode CloudEvent in a delivery, or None if it is not one."""
    headers = {_normalize_prefix(name): value for name, value in received.headers.items()}
    try:
        event = decode_message(raw.topic, received.content_type, received.body, headers)
    except KeyError, ValueError:  # it may be a structured event; if not, its dead letter reports the problem
        return None
    return event if event.key is not None else replace(event, key=raw.key)


def _normalize_prefix(name: str) -> str:
    return ATTRIBUTE_PREFIX + name.removeprefix(JMS_ATTRIBUTE) if name.startswith(JMS_ATTRIBUTE) else name


# --- writing ----------------------------------------------------------------------------------------------------------


def encode_external(message: Message, external: Foreign) -> Outgoing:
    """Encode a message for an external exchange or queue. Raises ValueError if AMQP cannot represent it."""
    if external.queue is None:
        exchange = message.topic
        routing_key = _routing_key(message)
    else:
        exchange = ""
        routing_key = external.queue

    # When publishing directly to a queue, its name is the routing key, so the header is kept for consumers
    headers = {name: text for name, text in message.headers.items() if name != ROUTING_KEY or external.queue}
    properties = {"message-id": message.id}
    if external.plain:
        properties |= {name: headers.pop(name) for name in TEXT_PROPERTIES if headers.get(name)}

    table = _plain_table(headers) if external.plain else encode_headers(replace(message, headers=headers))
    content_type = media_type(message.content_type)
    return Outgoing(exchange, routing_key, content_type, table, message.body, Properties.of(properties))


def _routing_key(message: Message) -> str:
    explicit = message.headers.get(ROUTING_KEY)
    key = (message.key or b"") if explicit is None else explicit.encode()
    text = key.decode(errors="ignore")
    if len(key) > MAX_SHORT_STRING_BYTES or text.encode() != key:
        raise ValueError(
            f"a routing key must be text of up to {MAX_SHORT_STRING_BYTES} bytes; set the header '{ROUTING_KEY}'"
        )
    return text


def _plain_table(headers: Mapping[str, str]) -> bytes:
    if routing_headers := sorted(ROUTING_HEADERS & headers.keys()):
        raise ValueError(f"RabbitMQ interprets the header '{routing_headers[0]}' as a list of routing keys; rename it")
    return header_table(headers.items())
