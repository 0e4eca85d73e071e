"""Converts messages to entries of a Redis stream, and back.

CloudEvents does not say how to write an event to Redis.  So reliamq stores each attribute in a field of the same name,
the body in `data`, and the key in `partitionkey`.  A user's headers have the prefix `header-`, and fields that
only reliamq needs have `reliamq-`.  Any other field is read as a header.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime
from functools import lru_cache
from typing import Any

from reliamq.parts.attempts import NONE, Attempts
from reliamq.spi import Message, message_from_attributes, rfc3339
from reliamq.spi.messages import NO_HEADERS, format_sequence, is_structured

__all__ = ["Fields", "attempts_in", "fields_of", "message_of", "order_of", "own_fields", "pairs_of", "read_attempts"]
__all__ += ["encoded", "readable", "text_of", "usual_message"]

Fields = Sequence[bytes]
"""Names and values, in turn."""
DATA, KEY = b"data", b"partitionkey"
HEADER, OURS = "header-", "reliamq-"
ATTRIBUTES = {
    name.encode(): name for name in ("id", "type", "source", "time", "datacontenttype", "sequence", "onlygroup")
}
ALSO_WRITTEN = frozenset({b"specversion"})
ALWAYS_WRITTEN = [b"specversion", b"type", b"source", b"datacontenttype", b"id", b"time", DATA]
USUAL_NAMES = ([*ALWAYS_WRITTEN, KEY], [*ALWAYS_WRITTEN, KEY, b"sequence"], ALWAYS_WRITTEN)
"""The names of the fields that `fields_of` returns for most messages, in its order."""
LONGEST_READABLE, MOST_READABLE = 400, 50
FURTHEST = 1e15
PARTS = 6


def fields_of(message: Message, more: Mapping[str, str] | None = None) -> list[bytes]:
    """Return the fields of the stream entry for a message.  more: further fields, which get the prefix `reliamq-`.

    Raises ValueError if a text cannot be written as UTF-8.
    """
    # Spelt out, and not made from cloudevent_attributes, because every message pays for it
    fields = [
        *_fields_of_kind(message.type, message.source, message.content_type),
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
        fields += _prefixed(HEADER, message.headers)
    if more:
        fields += _prefixed(OURS, more)
    return fields


@lru_cache(maxsize=1000)
def _fields_of_kind(message_type: str, source: str, content_type: str) -> list[bytes]:
    named = {"specversion": "1.0", "type": message_type, "source": source, "datacontenttype": content_type}
    return _prefixed("", named)


def _prefixed(prefix: str, named: Mapping[str, str]) -> list[bytes]:
    return encoded(part for name, text in named.items() for part in (prefix + name, text))


def encoded(parts: Iterable[str | bytes]) -> list[bytes]:
    """Return names and values as bytes.  Raises ValueError if a text cannot be written as UTF-8."""
    return [part.encode() if isinstance(part, str) else part for part in parts]


def usual_message(topic: str, fields: Fields) -> Message | None:
    """Return what `message_of` returns, in a third of the time, if reliamq wrote the entry in the usual way.

    Returns None for any other entry, such as one with headers, for a single group, or with fields for reliamq's use.
    """
    if fields[::2] not in USUAL_NAMES or not fields[9] or not fields[11].endswith(b"+00:00"):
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
    except ValueError:  # message_of decides what becomes of it
        return None


def message_of(topic: str, fields: Fields) -> Message:
    """Return the message in a stream entry.  Raises KeyError, ValueError if the fields do not make a message."""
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
        elif name not in ALSO_WRITTEN and not name.startswith(b"reliamq-"):
            headers[_text(name).removeprefix(HEADER)] = _text(value)
            if name.lower() == b"content-type":
                content_type = _text(value)

    if content_type and is_structured(content_type):
        attributes["datacontenttype"] = content_type
    return message_from_attributes(topic, body, key, attributes, headers)


def _text(part: bytes) -> str:
    """Decode the name or value of a field, also if another program wrote bytes that are not text."""
    return part.decode(errors="backslashreplace")


def own_fields(fields: Fields) -> dict[str, str]:
    """Return the fields that reliamq added for its own use, without their prefix `reliamq-`."""
    values = iter(fields)
    return {
        _text(name).removeprefix(OURS): _text(value)
        for name, value in zip(values, values, strict=False)
        if name.startswith(b"reliamq-")
    }


def readable(fields: Fields) -> dict[str, str]:
    """Return the fields of a stream entry as text for people, cut so that they fit into a dead letter."""
    values = iter(fields)
    texts = {_text(name): _text(value)[:LONGEST_READABLE] for name, value in zip(values, values, strict=False)}
    return dict(list(texts.items())[:MOST_READABLE])


def order_of(name: bytes | str) -> tuple[int, int]:
    """Return the id of a stream entry as two numbers, milliseconds and a counter, which sort as Redis sorts entries."""
    time, _, number = (name.decode() if isinstance(name, bytes) else name).partition("-")
    return int(time), int(number or 0)


def pairs_of(answer: Any) -> dict[str, Any]:
    """Return an answer that consists of names and their values, such as that of `XINFO`, as a dictionary."""
    # It is a map or a list, depending on the version of the protocol
    pairs = answer.items() if isinstance(answer, dict) else zip(answer[::2], answer[1::2], strict=True)
    return {name.decode() if isinstance(name, bytes) else str(name): value for name, value in pairs}


# --- attempts ---------------------------------------------------------------------------------------------------------


def text_of(attempts: Attempts) -> str:
    """Return the attempts at a message as text for Redis: six whole numbers with commas between."""
    one, due = attempts, round(attempts.due * 1000)
    return ",".join(
        str(int(part)) for part in (one.failures, one.crashes, one.begun, one.gave_way, due, one.redelivered)
    )


def read_attempts(text: str) -> Attempts:
    """Read the text that `text_of` makes.  Raises ValueError if reliamq did not write the text."""
    parts = [int(part) for part in text.split(",")]
    if len(parts) < PARTS or not all(0 <= part < FURTHEST for part in parts):  # a later version may know more
        raise ValueError(f"no attempts: {text[:100]!r}")
    failures, crashes, begun, gave_way, due, redelivered = parts[:PARTS]
    return Attempts(failures, crashes, bool(begun), bool(gave_way), due / 1000, bool(redelivered))


def attempts_in(notes: Mapping[str, str]) -> Attempts:
    """Return the attempts that are stored in a stream entry itself.  notes: what `own_fields` returned for it."""
    try:
        return read_attempts(notes["attempts"]) if "attempts" in notes else NONE
    except ValueError:
        return NONE
