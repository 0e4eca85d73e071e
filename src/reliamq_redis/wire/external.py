"""Converts between messages and the entries of an external stream (C13)."""

from __future__ import annotations

import json
from contextlib import suppress
from datetime import UTC, datetime
from itertools import islice

from reliamq.spi import Foreign, Message
from reliamq_redis.wire.records import DATA, Fields, encoded, fields_of, message_of, order_of

__all__ = ["decode_external", "encode_external"]

MAX_HEADERS = 1_000
"""Fields beyond this number do not become headers, because the message could then not be dead-lettered."""
MAX_TIMESTAMP = datetime(9999, 1, 1, tzinfo=UTC).timestamp()


def decode_external(topic: str, external: Foreign, entry_id: str, fields: Fields) -> Message:
    """Return the message in an entry. If the entry cannot be decoded, the message's type is empty (C11)."""
    by_name = dict(zip(fields[::2], fields[1::2], strict=False))
    if not external.plain and b"specversion" in by_name:
        with suppress(KeyError, ValueError):  # the consumer reports the invalid attribute
            return external.read(message_of(topic, fields))

    body_field = (external.body_field and external.body_field.encode()) if external.plain else DATA
    body = by_name.pop(body_field, b"") if body_field else _fields_to_json(by_name)
    headers = {_text(field): _text(value) for field, value in islice(by_name.items(), MAX_HEADERS)}

    # A producer may choose any entry id, so the timestamp in it can be out of range
    added = datetime.fromtimestamp(min(order_of(entry_id)[0] / 1000, MAX_TIMESTAMP), UTC)
    return external.read(Message(topic, body, f"{topic}/{entry_id}", "", "redis", added, headers=headers))


def _text(part: bytes, errors: str = "backslashreplace") -> str:
    return part.decode(errors=errors)


def _fields_to_json(by_name: dict[bytes, bytes]) -> bytes:
    """Return the fields of an entry as a JSON object of strings."""
    # Invalid UTF-8 becomes lone surrogates, which fail validation, so a handler never receives altered text
    texts = {_text(name): _text(value, "surrogateescape") for name, value in by_name.items()}
    return json.dumps(texts, ensure_ascii=False).encode(errors="backslashreplace")


def encode_external(message: Message, external: Foreign) -> list[bytes]:
    """Return the fields of the entry for a message.

    Raises:
        ValueError: The message cannot be represented as flat fields.
    """
    if not external.plain:
        return fields_of(message)

    by_name = {external.body_field: message.body} if external.body_field else _json_to_fields(message.body)
    if clashing := [name for name, value in message.headers.items() if by_name.get(name, value) != value]:
        raise ValueError(f"header '{clashing[0]}' has the name of a field")

    return encoded(part for pair in {**by_name, **message.headers}.items() for part in pair)


def _json_to_fields(body: bytes) -> dict[str, str | bytes]:
    document = json.loads(body, parse_float=str, parse_int=str)

    # Omitting a null is not an option: the reader would see the field's default instead
    if not isinstance(document, dict) or not all(isinstance(value, str | bool) for value in document.values()):
        raise ValueError("a field cannot hold null, a list or an object; store the JSON in one: Plain(body_field=…)")

    return {name: value if isinstance(value, str) else json.dumps(value) for name, value in document.items()}
