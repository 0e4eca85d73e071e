"""Converts entries in the stream of another program to messages, and plain messages to such entries (C13)."""

from __future__ import annotations

import json
from contextlib import suppress
from datetime import UTC, datetime
from itertools import islice

from reliamq.spi import Foreign, Message
from reliamq_redis.wire.records import DATA, Fields, encoded, fields_of, message_of, order_of

__all__ = ["foreign_fields_of", "read_foreign"]

MOST_HEADERS = 1_000
"""Further fields of an entry are no headers, because its dead letter could not be written with them."""
LATEST = datetime(9999, 1, 1, tzinfo=UTC).timestamp()


def read_foreign(topic: str, foreign: Foreign, name: str, fields: Fields) -> Message:
    """Return the message in the entry with the id `name`.  If it cannot be read, its type is empty (C11)."""
    named = dict(zip(fields[::2], fields[1::2], strict=False))
    if not foreign.plain and b"specversion" in named:
        with suppress(KeyError, ValueError):  # then the worker says which attribute is wrong
            return foreign.read(message_of(topic, fields))
    body_field = (foreign.body_field and foreign.body_field.encode()) if foreign.plain else DATA
    body = named.pop(body_field, b"") if body_field else _as_object(named)
    headers = {_text(field): _text(value) for field, value in islice(named.items(), MOST_HEADERS)}
    added = datetime.fromtimestamp(min(order_of(name)[0] / 1000, LATEST), UTC)  # programs may choose any id
    return foreign.read(Message(topic, body, f"{topic}/{name}", "", "redis", added, headers=headers))


def _text(part: bytes, errors: str = "backslashreplace") -> str:
    return part.decode(errors=errors)


def _as_object(named: dict[bytes, bytes]) -> bytes:
    """Return the fields of an entry as a JSON object of texts."""
    # Bytes that are no UTF-8 become escapes that no model accepts, so that no handler gets a changed text
    texts = {_text(name): _text(value, "surrogateescape") for name, value in named.items()}
    return json.dumps(texts, ensure_ascii=False).encode(errors="backslashreplace")


def foreign_fields_of(message: Message, foreign: Foreign) -> list[bytes]:
    """Return the fields of the entry for a message.  Raises ValueError if flat fields cannot hold it."""
    if not foreign.plain:
        return fields_of(message)
    named = {foreign.body_field: message.body} if foreign.body_field else _flat(message.body)
    if clashing := [name for name, value in message.headers.items() if named.get(name, value) != value]:
        raise ValueError(f"header '{clashing[0]}' has the name of a field")
    return encoded(part for pair in {**named, **message.headers}.items() for part in pair)


def _flat(body: bytes) -> dict[str, str | bytes]:
    """Return the fields of a JSON object as texts."""
    document = json.loads(body, parse_float=str, parse_int=str)
    # A null that was left out would arrive as the default of its field
    if not isinstance(document, dict) or not all(isinstance(value, str | bool) for value in document.values()):
        raise ValueError("its fields hold no null, list or object; name one field for the JSON: Plain(body_field=…)")
    return {name: value if isinstance(value, str) else json.dumps(value) for name, value in document.items()}
