"""Converts between messages and stream entries.

CloudEvents has no binding for Redis. reliamq stores each attribute in a field of the same name, the body in `data`, and
the key in `partitionkey`. User headers have the prefix `header-`, and internal fields have the prefix `reliamq-`. Any
other field is read as a header.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime
from functools import lru_cache
from typing import Any

from reliamq.parts.attempts import NONE, Attempts
from reliamq.spi import Message, message_from_attributes, rfc3339
from reliamq.spi.messages import NO_HEADERS, format_sequence, is_structured

__all__ = [
    "Fields",
    "attempts_in",
    "decode_fast",
    "encoded",
    "fields_of",
    "format_attempts",
    "internal_fields",
    "message_of",
    "order_of",
    "pairs_of",
    "parse_attempts",
    "preview_fields",
]

Fields = Sequence[bytes]
"""Alternating field names and values."""

DATA = b"data"
KEY = b"partitionkey"
HEADER_PREFIX = "header-"
INTERNAL_PREFIX = "reliamq-"
ATTRIBUTES = {
    name.encode(): name for name in ("id", "type", "source", "time", "datacontenttype", "sequence", "onlygroup")
}
IGNORED_FIELDS = frozenset({b"specversion"})
ALWAYS_WRITTEN = [b"specversion", b"type", b"source", b"datacontenttype", b"id", b"time", DATA]
COMMON_LAYOUTS = ([*ALWAYS_WRITTEN, KEY], [*ALWAYS_WRITTEN, KEY, b"sequence"], ALWAYS_WRITTEN)
"""The field names, in order, that `fields_of` produces for most messages."""

MAX_PREVIEW_LENGTH = 400
MAX_PREVIEW_FIELDS = 50
ATTEMPTS_VALUE_LIMIT = 1e15
ATTEMPTS_VALUE_COUNT = 6


def fields_of(message: Message, internal: Mapping[str, str] | None = None) -> list[bytes]:
    """Return the fields of the stream entry for a message.

    Args:
        message: The message.
        internal: Additional fields, which get the prefix `reliamq-`.

    Raises:
        ValueError: A string cannot be encoded as UTF-8.
    """
    # This is the hot path, so it does not go through cloudevent_attributes
    fields = [
        *_constant_fields(message.type, message.source, message.content_type),
        b"id",
        message.id.encode(),
        b"time",
        rfc3339(message.time).encode(),
        DATA,
        message.body,
    ]
    if message.key is not None:
        fields += (KEY, message.key)
    if message.sequence is not None:
        fields += (b"sequence", format_sequence(message.sequence).encode())
    if message.only_group is not None:
        fields += (b"onlygroup", message.only_group.encode())
    if message.headers:
        fields += _prefixed(HEADER_PREFIX, message.headers)
    if internal:
        fields += _prefixed(INTERNAL_PREFIX, internal)
    return fields


@lru_cache(maxsize=1000)
def _constant_fields(message_type: str, source: str, content_type: str) -> list[bytes]:
    named = {"specversion": "1.0", "type": message_type, "source": source, "datacontenttype": content_type}
    return _prefixed("", named)


def _prefixed(prefix: str, named: Mapping[str, str]) -> list[bytes]:
    return encoded(part for name, text in named.items() for part in (prefix + name, text))


def encoded(parts: Iterable[str | bytes]) -> list[bytes]:
    """Encode names and values as UTF-8. Raises `ValueError` if that is impossible."""
    return [part.encode() if isinstance(part, str) else part for part in parts]


def decode_fast(topic: str, fields: Fields) -> Message | None:
    """Decode an entry with one of the common layouts, three times as fast as `message_of`.

    Returns:
        The message, or None for any other entry, such as one with headers, a target group or internal fields.
    """
    if fields[::2] not in COMMON_LAYOUTS or not fields[9] or not fields[11].endswith(b"+00:00"):
        return None
    try:
        return Message(
            topic,
            fields[13],
            fields[9].decode(),
            fields[3].decode(),
            fields[5].decode(),
            datetime.fromisoformat(fields[11].decode("ascii")),
            fields[15] if len(fields) > 14 else None,
            fields[7].decode(),
            int(fields[17]) if len(fields) > 16 else None,
            None,
            NO_HEADERS,
        )
    except ValueError:  # leave invalid entries to message_of
        return None


def message_of(topic: str, fields: Fields) -> Message:
    """Return the message in a stream entry. Raises `KeyError` or `ValueError` if the entry is not a valid message."""
    attributes: dict[str, str] = {}
    headers: dict[str, str] = {}
    key: bytes | None = None
    body = b""
    content_type = ""

    values = iter(fields)
    for name, value in zip(values, values, strict=False):
        attribute = ATTRIBUTES.get(name)
        if attribute is not None:
            attributes[attribute] = value.decode()
        elif name == DATA:
            body = value
        elif name == KEY:
            key = value
        elif name not in IGNORED_FIELDS and not name.startswith(b"reliamq-"):
            headers[_text(name).removeprefix(HEADER_PREFIX)] = _text(value)
            if name.lower() == b"content-type":
                content_type = _text(value)

    if content_type and is_structured(content_type):
        attributes["datacontenttype"] = content_type
    return message_from_attributes(topic, body, key, attributes, headers)


def _text(part: bytes) -> str:
    """Decode a field's name or value, even if an external producer wrote invalid UTF-8."""
    return part.decode(errors="backslashreplace")


def internal_fields(fields: Fields) -> dict[str, str]:
    """Return reliamq's internal fields, without their prefix."""
    values = iter(fields)
    return {
        _text(name).removeprefix(INTERNAL_PREFIX): _text(value)
        for name, value in zip(values, values, strict=False)
        if name.startswith(b"reliamq-")
    }


def preview_fields(fields: Fields) -> dict[str, str]:
    """Return an entry's fields as text, truncated to fit into a dead letter."""
    values = iter(fields)
    texts = {_text(name): _text(value)[:MAX_PREVIEW_LENGTH] for name, value in zip(values, values, strict=False)}
    return dict(list(texts.items())[:MAX_PREVIEW_FIELDS])


def order_of(entry_id: bytes | str) -> tuple[int, int]:
    """Parse an entry id into its milliseconds and sequence number, which compare in stream order."""
    time, _, number = (entry_id.decode() if isinstance(entry_id, bytes) else entry_id).partition("-")
    return int(time), int(number or 0)


def pairs_of(reply: Any) -> dict[str, Any]:
    """Convert a reply of names and values, such as that of `XINFO`, to a dictionary."""
    # RESP3 returns a map, and RESP2 a flat array
    pairs = reply.items() if isinstance(reply, dict) else zip(reply[::2], reply[1::2], strict=True)
    return {name.decode() if isinstance(name, bytes) else str(name): value for name, value in pairs}


# --- attempts ---------------------------------------------------------------------------------------------------------


def format_attempts(attempts: Attempts) -> str:
    """Serialize a message's attempt state as six comma-separated integers."""
    due = round(attempts.due * 1000)
    parts = (attempts.failures, attempts.crashes, attempts.begun, attempts.gave_way, due, attempts.redelivered)
    return ",".join(str(int(part)) for part in parts)


def parse_attempts(text: str) -> Attempts:
    """Parse the output of `format_attempts`. Raises `ValueError` for anything else."""
    parts = [int(part) for part in text.split(",")]

    # Extra values are allowed, because a later version may add some
    if len(parts) < ATTEMPTS_VALUE_COUNT or not all(0 <= part < ATTEMPTS_VALUE_LIMIT for part in parts):
        raise ValueError(f"invalid attempt state: {text[:100]!r}")

    failures, crashes, begun, non_blocking, due, redelivered = parts[:ATTEMPTS_VALUE_COUNT]
    return Attempts(failures, crashes, bool(begun), bool(non_blocking), due / 1000, bool(redelivered))


def attempts_in(internal: Mapping[str, str]) -> Attempts:
    """Return the attempt state that an entry carries in its `internal_fields`."""
    try:
        return parse_attempts(internal["attempts"]) if "attempts" in internal else NONE
    except ValueError:
        return NONE
