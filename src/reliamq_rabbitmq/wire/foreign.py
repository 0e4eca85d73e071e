"""Turns the AMQP messages on an exchange or a queue of another program into messages, and back (C13).

A message has only headers, so the routing key and AMQP's properties are headers with names such as `message-id`.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import replace
from hashlib import blake2b

from reliamq.parts.shares import foreign_message
from reliamq.spi import Foreign, Message
from reliamq_rabbitmq.wire.channel import Received
from reliamq_rabbitmq.wire.frames import LONGEST_SHORT, TEXT_PROPERTIES, Outgoing, Properties, header_table, media_type
from reliamq_rabbitmq.wire.records import ACTED_ON, ATTRIBUTE, headers_of, message_of, text_of

__all__ = ["read_foreign", "write_foreign"]

ROUTING_KEY = "routing-key"
"""The header that stands for the routing key."""
JMS_ATTRIBUTE = "cloudEvents_"
"""The other prefix that CloudEvents allow for an attribute, because JMS has no colon in names."""
COUNTERS = frozenset({"x-delivery-count", "x-acquired-count"})
"""Headers that the broker changes with each delivery."""
PROPERTIES = {
    name: "message_type" if name == "type" else name.replace("-", "_")
    for name in (*TEXT_PROPERTIES, "content-type", "content-encoding", "expiration", "priority", "timestamp", "user-id")
}
"""The properties that are read: the name of each as a header, and in the client."""


# --- reading ----------------------------------------------------------------------------------------------------------


def read_foreign(topic: str, received: Received, foreign: Foreign) -> tuple[Message, str]:
    """Return the message in a delivery, and a name for it that is the same in all its deliveries.

    Its id is no such name: messages of different types may share an id, and a user's function may make a new one.
    """
    raw = _raw(topic, received)
    event = None if foreign.plain else _binary_event(raw, received)
    return foreign.read(event or raw), raw.id


def _raw(topic: str, received: Received) -> Message:
    """Return a delivery as a message without a type, whose id is a hash of all that it has."""
    headers = _headers(received)
    digest = blake2b(repr(sorted(headers.items())).encode() + received.body, digest_size=16).hexdigest()
    message = foreign_message(topic, digest, "rabbitmq", received.body, headers)
    key, content_type = received.routing_key.encode() or None, received.content_type or message.content_type
    return replace(message, key=key, content_type=content_type)


def _headers(received: Received) -> Mapping[str, str]:
    """Return the routing key, the properties and the headers as text.  A header hides a property of its name."""
    properties = {name: getattr(received.properties, field, None) for name, field in PROPERTIES.items()}
    values = {ROUTING_KEY: received.routing_key or None, **properties, **received.headers}
    return {name: _text(value) for name, value in values.items() if value is not None and name not in COUNTERS}


def _text(value: object) -> str:
    """Return a value as text, and a table or a list as JSON."""
    if isinstance(value, bytes | bytearray):  # they may be an id, so different bytes must stay different
        return value.decode(errors="backslashreplace")
    text = value if isinstance(value, str) else text_of(value)
    return json.dumps(value, default=_text) if text is None else text


def _binary_event(raw: Message, received: Received) -> Message | None:
    """Return the CloudEvent whose attributes are in the headers of a delivery; None if there is none."""
    headers = {_with_colon(name): value for name, value in received.headers.items()}
    try:
        event = message_of(raw.topic, received.content_type, received.body, headers)
    except (KeyError, ValueError):  # it may be a structured event; if not, its dead letter says what is wrong
        return None
    return event if event.key is not None else replace(event, key=raw.key)


def _with_colon(name: str) -> str:
    return ATTRIBUTE + name.removeprefix(JMS_ATTRIBUTE) if name.startswith(JMS_ATTRIBUTE) else name


# --- writing ----------------------------------------------------------------------------------------------------------


def write_foreign(message: Message, foreign: Foreign) -> Outgoing:
    """Encode a message for another program's exchange or queue.  Raises ValueError if AMQP cannot carry it."""
    exchange, routing_key = (message.topic, _routing_key(message)) if foreign.queue is None else ("", foreign.queue)
    # A queue's name takes the place of the routing key, so there readers need the header
    headers = {name: text for name, text in message.headers.items() if name != ROUTING_KEY or foreign.queue}
    properties = {"message-id": message.id}
    if foreign.plain:
        properties |= {name: headers.pop(name) for name in TEXT_PROPERTIES if headers.get(name)}
    table = _plain_table(headers) if foreign.plain else headers_of(replace(message, headers=headers))
    content_type = media_type(message.content_type)
    return Outgoing(exchange, routing_key, content_type, table, message.body, Properties.of(properties))


def _routing_key(message: Message) -> str:
    given = message.headers.get(ROUTING_KEY)
    key = (message.key or b"") if given is None else given.encode()
    text = key.decode(errors="ignore")
    if len(key) > LONGEST_SHORT or text.encode() != key:
        raise ValueError(f"a routing key is text of up to {LONGEST_SHORT} bytes; give one in header '{ROUTING_KEY}'")
    return text


def _plain_table(headers: Mapping[str, str]) -> bytes:
    if addresses := sorted(ACTED_ON & headers.keys()):
        raise ValueError(f"RabbitMQ takes header '{addresses[0]}' for a list of routing keys; give it another name")
    return header_table(headers.items())
