"""Turns messages into Kafka records and back, as CloudEvents 1.0 defines it (Kafka binding, binary mode).

Attributes are headers with the prefix `ce_`, and the media type is `content-type`.  The message's key is the key of
the record, and no attribute repeats it.  reliamq's own notes have the prefix `reliamq_`.  A user's header with such a
name is stored under an escaped name.  An attribute that reliamq does not know is a header like any other.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import lru_cache
from struct import unpack_from
from typing import Protocol
from zlib import crc32

from reliamq.spi import Message, message_from_attributes, rfc3339
from reliamq.spi.messages import NO_HEADERS, format_sequence

__all__ = [
    "Headers",
    "Record",
    "hash_of",
    "headers_of",
    "message_of",
    "partition_of",
    "plain_headers_of",
    "readable",
    "record_of",
    "time_of",
    "usual_message",
]

Headers = list[tuple[str, bytes]]
ATTRIBUTE, OURS, ESCAPED = "ce_", "reliamq_", "reliamq_header_"
CONTENT_TYPE = "content-type"
ATTRIBUTE_OF = {
    CONTENT_TYPE: "datacontenttype",
    **{ATTRIBUTE + name: name for name in ("id", "type", "source", "time", "sequence", "onlygroup")},
}
"""The attributes that are read, by the names of their headers."""
ALSO_WRITTEN = "ce_specversion"
ALWAYS_WRITTEN = (ALSO_WRITTEN, "ce_type", "ce_source", CONTENT_TYPE, "ce_id", "ce_time")
"""The names of the headers with which `headers_of` begins, in its order."""
MIX, WORD = 0x5BD1E995, 0xFFFFFFFF
LATEST = datetime(9999, 12, 31, tzinfo=UTC)


class Record(Protocol):
    """A Kafka record, with the parts that reliamq uses."""

    @property
    def offset(self) -> int: ...  # the client's
    @property
    def key(self) -> bytes | None: ...
    @property
    def value(self) -> bytes | None: ...
    @property
    def headers(self) -> Sequence[tuple[str, bytes]]: ...
    @property
    def timestamp(self) -> int: ...


@lru_cache(maxsize=10_000)
def partition_of(key: bytes, count: int, partitioner: str) -> int:
    """Return a key's partition, one of `count`.  partitioner: `murmur2` (as Java) or `crc32` (librdkafka)."""
    return (hash_of(key) if partitioner == "murmur2" else crc32(key)) % count


def hash_of(key: bytes) -> int:
    """Return the hash by which Java's client and most others choose the partition: MurmurHash2 with Kafka's seed."""
    # aiokafka's own function goes byte by byte, and would take a tenth of the time of publishing
    hashed = 0x9747B28C ^ len(key)
    for word in unpack_from(f"<{len(key) // 4}I", key):
        word = word * MIX & WORD
        hashed = (hashed * MIX ^ (word ^ word >> 24) * MIX) & WORD
    if rest := key[len(key) & ~3 :]:
        hashed = (hashed ^ int.from_bytes(rest, "little")) * MIX & WORD
    hashed = (hashed ^ hashed >> 13) * MIX & WORD
    return (hashed ^ hashed >> 15) & 0x7FFFFFFF


def headers_of(message: Message) -> Headers:
    """Return the headers of the record that contains the message."""
    # Written out instead of made from cloudevent_attributes, because every message pays for it
    headers = [
        *_headers_of_kind(message.type, message.source, message.content_type),
        ("ce_id", message.id.encode()),
        ("ce_time", rfc3339(message.time).encode()),
    ]
    if message.sequence is not None:
        headers.append(("ce_sequence", format_sequence(message.sequence).encode()))
    if message.only_group is not None:
        headers.append(("ce_onlygroup", message.only_group.encode()))
    for name in message.headers:
        headers.append((_escaped(name), message.headers[name].encode()))  # noqa: PERF401  # most have none or one
    return headers


def record_of(message: Message) -> Record:
    """Return the record that contains the message.  Its offset and timestamp are -1, which means unknown."""
    return _Written(message.key, message.body, headers_of(message))


@dataclass(frozen=True, slots=True)
class _Written:
    key: bytes | None
    value: bytes
    headers: Headers
    offset: int = -1
    timestamp: int = -1


def plain_headers_of(message: Message) -> Headers:
    """Return the headers of a record that has no attributes: those of the message, under their own names."""
    return [(name, text.encode()) for name, text in message.headers.items()]


@lru_cache(maxsize=1000)
def _headers_of_kind(message_type: str, source: str, content_type: str) -> Headers:
    return [
        ("ce_specversion", b"1.0"),
        ("ce_type", message_type.encode()),
        ("ce_source", source.encode()),
        (CONTENT_TYPE, content_type.encode()),
    ]


@lru_cache(maxsize=1000)
def _escaped(name: str) -> str:
    return ESCAPED + name if name in ATTRIBUTE_OF or name == ALSO_WRITTEN or name.startswith(OURS) else name


def usual_message(topic: str, record: Record) -> Message | None:
    """Return what `message_of` returns, in half of the time, if reliamq wrote the record in the usual way.

    Such a message says all that the record says, so that `record_of` can make the record again.
    Returns None for any other record, such as one with headers of the user, or for a single group.
    """
    headers, sequence = record.headers, None
    if len(headers) == 7 and headers[6][0] == "ce_sequence":
        *headers, (_, sequence) = headers
    if len(headers) != 6 or (body := record.value) is None:
        return None
    (a, version), (b, kind), (c, source), (d, media), (e, name), (f, time) = headers
    is_whole = version == b"1.0" and kind and source and media and name and time  # a header may have no value
    if (a, b, c, d, e, f) != ALWAYS_WRITTEN or not is_whole or not time.endswith(b"+00:00"):
        return None
    try:
        return Message(
            topic,
            body,
            name.decode(),
            kind.decode(),
            source.decode(),
            datetime.fromisoformat(time.decode("ascii")),
            record.key,
            media.decode(),
            None if sequence is None else int(sequence.decode()),
            None,
            NO_HEADERS,
        )
    except ValueError:  # message_of decides what becomes of it
        return None


def message_of(
    topic: str, key: bytes | None, value: bytes | None, headers: Sequence[tuple[str, bytes | None]]
) -> Message:
    """Return the message that a record contains.  Raises KeyError, ValueError if it contains none."""
    attributes: dict[str, str] = {}
    own: dict[str, str] = {}
    for name, data in headers:
        attribute = ATTRIBUTE_OF.get(name)
        if attribute is not None:
            if data is not None:
                attributes[attribute] = data.decode()
        elif name != ALSO_WRITTEN and (not name.startswith(OURS) or name.startswith(ESCAPED)):
            own[name.removeprefix(ESCAPED)] = _shown(data)  # other programs may add any bytes, or none
    return message_from_attributes(topic, value or b"", key, attributes, own)


def readable(headers: Sequence[tuple[str, bytes | None]]) -> dict[str, str]:
    """Return all headers of a record as text that can be shown, whatever their bytes are."""
    return {name: _shown(data) for name, data in headers}


def _shown(data: bytes | None) -> str:
    return (data or b"").decode(errors="backslashreplace")


def time_of(milliseconds: int) -> datetime:
    """Return a record's timestamp as a time; one before 1970 or after 9999 becomes the nearest possible."""
    try:  # other programs may write any number there
        return datetime.fromtimestamp(max(0, milliseconds) / 1000, UTC)
    except (ValueError, OverflowError, OSError):
        return LATEST
