"""Converts between messages and Kafka records, following CloudEvents 1.0 (Kafka binding, binary mode).

Attributes are headers with the prefix `ce_`, and the media type is `content-type`. The message key is the record key,
and is not repeated in an attribute. reliamq's internal headers have the prefix `reliamq_`. A user header with a
reserved name is stored under an escaped name. An attribute that reliamq does not know is treated as a user header.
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
    "decode_standard_record",
    "hash_of",
    "headers_of",
    "message_of",
    "partition_of",
    "plain_headers_of",
    "readable",
    "record_of",
    "time_of",
]

Headers = list[tuple[str, bytes]]
ATTRIBUTE_PREFIX = "ce_"
INTERNAL_PREFIX = "reliamq_"
ESCAPE_PREFIX = "reliamq_header_"
CONTENT_TYPE = "content-type"
ATTRIBUTE_OF = {
    CONTENT_TYPE: "datacontenttype",
    **{ATTRIBUTE_PREFIX + name: name for name in ("id", "type", "source", "time", "sequence", "onlygroup")},
}
"""The attributes that reliamq reads, by header name."""
SPEC_VERSION = "ce_specversion"
STANDARD_HEADERS = (SPEC_VERSION, "ce_type", "ce_source", CONTENT_TYPE, "ce_id", "ce_time")
"""The names of the first headers that `headers_of` returns, in order."""
MIX = 0x5BD1E995
WORD = 0xFFFFFFFF
LATEST = datetime(9999, 12, 31, tzinfo=UTC)


class Record(Protocol):
    """The fields of a Kafka record that reliamq uses."""

    @property
    def offset(self) -> int: ...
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
    """Return a key's partition, one of `count`. `partitioner` is `murmur2` (as in Java) or `crc32` (librdkafka)."""
    return (hash_of(key) if partitioner == "murmur2" else crc32(key)) % count


def hash_of(key: bytes) -> int:
    """Return the hash that the Java client and most others partition by: MurmurHash2 with Kafka's seed."""
    # aiokafka's own function works byte by byte, and would account for a tenth of the publishing time.
    hashed = 0x9747B28C ^ len(key)
    for word in unpack_from(f"<{len(key) // 4}I", key):
        word = word * MIX & WORD
        hashed = (hashed * MIX ^ (word ^ word >> 24) * MIX) & WORD
    if rest := key[len(key) & ~3 :]:
        hashed = (hashed ^ int.from_bytes(rest, "little")) * MIX & WORD
    hashed = (hashed ^ hashed >> 13) * MIX & WORD
    return (hashed ^ hashed >> 15) & 0x7FFFFFFF


def headers_of(message: Message) -> Headers:
    """Return the record headers for a message."""
    # Spelled out instead of built from `cloudevent_attributes`, because this runs for every message.
    headers = [
        *_common_headers(message.type, message.source, message.content_type),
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
    """Convert a message to a record. Its offset and timestamp are -1, which means unknown."""
    return _OutgoingRecord(message.key, message.body, headers_of(message))


@dataclass(frozen=True, slots=True)
class _OutgoingRecord:
    key: bytes | None
    value: bytes
    headers: Headers
    offset: int = -1
    timestamp: int = -1


def plain_headers_of(message: Message) -> Headers:
    """Return only the message's user headers, unescaped and without CloudEvents attributes."""
    return [(name, text.encode()) for name, text in message.headers.items()]


@lru_cache(maxsize=1000)
def _common_headers(message_type: str, source: str, content_type: str) -> Headers:
    return [
        ("ce_specversion", b"1.0"),
        ("ce_type", message_type.encode()),
        ("ce_source", source.encode()),
        (CONTENT_TYPE, content_type.encode()),
    ]


@lru_cache(maxsize=1000)
def _escaped(name: str) -> str:
    return (
        ESCAPE_PREFIX + name
        if name in ATTRIBUTE_OF or name == SPEC_VERSION or name.startswith(INTERNAL_PREFIX)
        else name
    )


def decode_standard_record(topic: str, record: Record) -> Message | None:
    """Decode a record that has exactly reliamq's standard headers, twice as fast as `message_of`.

    No information is lost, so `record_of` can rebuild the record from the message.

    Returns:
        The message, or None for any other record, such as one with user headers or for a single group.
    """
    headers = record.headers
    sequence = None
    if len(headers) == 7 and headers[6][0] == "ce_sequence":
        *headers, (_, sequence) = headers
    if len(headers) != 6 or (body := record.value) is None:
        return None

    (
        (name0, version),
        (name1, message_type),
        (name2, source),
        (name3, content_type),
        (name4, message_id),
        (name5, time),
    ) = headers
    # A header's value may be null.
    is_complete = version == b"1.0" and message_type and source and content_type and message_id and time
    if (
        (name0, name1, name2, name3, name4, name5) != STANDARD_HEADERS
        or not is_complete
        or not time.endswith(b"+00:00")
    ):
        return None

    try:
        return Message(
            topic,
            body,
            message_id.decode(),
            message_type.decode(),
            source.decode(),
            datetime.fromisoformat(time.decode("ascii")),
            record.key,
            content_type.decode(),
            None if sequence is None else int(sequence.decode()),
            None,
            NO_HEADERS,
        )
    except ValueError:  # left to `message_of`
        return None


def message_of(
    topic: str, key: bytes | None, value: bytes | None, headers: Sequence[tuple[str, bytes | None]]
) -> Message:
    """Decode a record. Raises `KeyError` or `ValueError` if it is not a valid binary CloudEvent."""
    attributes: dict[str, str] = {}
    user_headers: dict[str, str] = {}
    for name, data in headers:
        attribute = ATTRIBUTE_OF.get(name)
        if attribute is not None:
            if data is not None:
                attributes[attribute] = data.decode()
        elif name != SPEC_VERSION and (not name.startswith(INTERNAL_PREFIX) or name.startswith(ESCAPE_PREFIX)):
            user_headers[name.removeprefix(ESCAPE_PREFIX)] = _decode_leniently(
                data
            )  # external producers may send any bytes, or null
    return message_from_attributes(topic, value or b"", key, attributes, user_headers)


def readable(headers: Sequence[tuple[str, bytes | None]]) -> dict[str, str]:
    """Decode all headers of a record as text, escaping invalid bytes."""
    return {name: _decode_leniently(data) for name, data in headers}


def _decode_leniently(data: bytes | None) -> str:
    return (data or b"").decode(errors="backslashreplace")


def time_of(milliseconds: int) -> datetime:
    """Convert a record's timestamp to a datetime, clamped to the years 1970 to 9999."""
    try:  # external producers may send any number
        return datetime.fromtimestamp(max(0, milliseconds) / 1000, UTC)
    except ValueError, OverflowError, OSError:
        return LATEST
