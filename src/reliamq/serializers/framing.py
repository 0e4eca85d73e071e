"""Confluent's wire format: a zero byte, the schema id in four bytes (big-endian), and then the data."""

from __future__ import annotations

import re
from collections.abc import Sequence

__all__ = [
    "HEADER_BYTES",
    "encode_header",
    "encode_indexes",
    "is_framed",
    "read_id_header",
    "read_indexes",
    "read_long",
    "schema_id_of",
]

MAGIC = b"\0"
HEADER_BYTES = 5
ID_BYTES = {MAGIC: HEADER_BYTES, b"\1": 17}
"""The length of a schema's id or GUID with the byte before it, by that byte."""
ESCAPED_BYTE = re.compile(rb"\\x([89a-f][0-9a-f])")
MAX_LONG_BYTES = 10
MAX_INDEXES = 100
TRUNCATED = "it ends in the middle of a value"


def encode_header(schema_id: int) -> bytes:
    return MAGIC + schema_id.to_bytes(4, "big")


def is_framed(body: bytes) -> bool:
    """Return whether a body has the header. Neither a Protobuf message nor JSON in UTF-8 starts with a zero byte."""
    return len(body) >= HEADER_BYTES and body.startswith(MAGIC)


def schema_id_of(body: bytes) -> int:
    """Return the schema id in a body's header.

    Raises:
        ValueError: The body has no such header.
    """
    if not body:
        raise ValueError("it is empty")
    if not is_framed(body):
        raise ValueError("it does not start with a zero byte and a schema id, as the schema registry's format requires")
    return int.from_bytes(body[1:HEADER_BYTES], "big")


def read_long(body: bytes, position: int) -> tuple[int, int]:
    """Return the zigzag varint at `position`, and the position after it.

    Raises:
        ValueError: The number is truncated, or has more than 64 bits.
    """
    value = 0
    shift = 0
    for byte in body[position : position + MAX_LONG_BYTES]:
        value |= (byte & 0x7F) << shift
        shift += 7
        if byte < 0x80:
            if value >> 64:
                break
            return (value >> 1) ^ -(value & 1), position + shift // 7

    raise ValueError(TRUNCATED if shift < 7 * MAX_LONG_BYTES else "it has a number of more than 64 bits")


def encode_indexes(indexes: Sequence[int]) -> bytes:
    """Encode the path to a Protobuf message in its file. The first message of a file is abbreviated to one byte."""
    if tuple(indexes) == (0,):
        return b"\0"

    encoded = bytearray()
    for number in (len(indexes), *indexes):
        rest = number << 1
        while rest >= 0x80:
            encoded.append(rest & 0x7F | 0x80)
            rest >>= 7
        encoded.append(rest)
    return bytes(encoded)


def read_indexes(body: bytes, start: int = HEADER_BYTES) -> tuple[tuple[int, ...], int]:
    """Return the message indexes that follow the header of a Protobuf body, and the position of the data.

    Raises:
        ValueError: The indexes are invalid.
    """
    count, position = read_long(body, start)
    if not 0 <= count <= MAX_INDEXES:
        raise ValueError(f"it claims to have {count} message indexes; the limit is {MAX_INDEXES}")

    indexes = []
    for _ in range(count):
        index, position = read_long(body, position)
        if index < 0:
            raise ValueError("it has a negative message index")
        indexes.append(index)
    return tuple(indexes) or (0,), position


def read_id_header(value: str) -> tuple[bytes, tuple[int, ...]]:
    """Return the schema's id or GUID in a record's header, and the message indexes that follow it.

    The header is binary, and backends escape the bytes that are not UTF-8.

    Raises:
        ValueError: The header has another format, or the broker's client has replaced some of its bytes.
    """
    data = ESCAPED_BYTE.sub(lambda match: bytes([int(match[1], 16)]), value.encode())
    if data[:1] in ID_BYTES and "\N{REPLACEMENT CHARACTER}" not in value:
        indexes, end = read_indexes(data, ID_BYTES[data[:1]])
        if end == len(data):
            return data[: ID_BYTES[data[:1]]], indexes
    raise ValueError("it is not a schema id followed by message indexes")
