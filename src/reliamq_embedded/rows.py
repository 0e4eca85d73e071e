"""Converts between messages and rows, and names the delivery states that `schema.sql` explains.

Python's sqlite3 releases the GIL for every row, and a busy process can take milliseconds to get it back. So one
statement inserts a whole batch, and queries return all their results in one row, as a JSON array.
"""

from __future__ import annotations

import json
import sqlite3
from collections.abc import Mapping, Sequence
from datetime import datetime
from functools import cache
from itertools import chain
from types import MappingProxyType
from typing import Any

from pydantic_core import to_json  # five times as fast as json.dumps, and every traced message has a header

from reliamq.spi import Message, rfc3339
from reliamq.spi.messages import NO_HEADERS

__all__ = [
    "LEASED",
    "MAX_MESSAGE_BYTES",
    "MESSAGE_JSON",
    "REQUEUED",
    "TOPIC_SHIFT",
    "WAITING",
    "columns_of",
    "insert_messages",
    "message_of",
    "number_in_topic",
]

WAITING, READY, LEASED, DEFERRED, REQUEUED = range(5)
TOPIC_SHIFT = 40

MAX_ROWS_PER_INSERT = 256  # each row has 13 parameters, and SQLite allows 32,766
MAX_MESSAGE_BYTES = 256 << 20  # hex encoding doubles this, and SQLite's strings are limited to a billion bytes
NULL = float("nan")  # SQLite stores NaN as NULL
COLUMN_COUNT = 13
_read_json = json.JSONDecoder().raw_decode  # five times as fast as json.loads, which skips surrounding whitespace

MESSAGE_JSON = """
    m.id, iif(m.key IS NULL, NULL, hex(m.key)), m.only_group, m.type, m.source, m.time, m.content_type,
    m.sequence, m.headers, hex(m.body)
"""


def columns_of(message: Message) -> tuple[Any, ...]:
    """Return a message's row for the table `message`. Raises `ValueError` if SQLite cannot store a value."""
    texts = f"{message.topic}{message.id}{message.type}{message.source}{message.content_type}{message.only_group}"
    if b"\0" in texts.encode():  # encode() raises ValueError for a lone surrogate
        raise ValueError("its topic, id, type, source, content type or group contains a NUL character")
    if abs(message.sequence or 0) >= 1 << 63:
        raise ValueError(f"the sequence number {message.sequence} is too large")

    # Python's sqlite3 looks up an adapter for every None and bytes value, which costs a tenth of the publishing time.
    # NaN and bytearray avoid the lookup.
    return (
        NULL,  # seq and topic_id, which insert_messages fills in
        NULL,
        message.size,
        NULL if message.key is None else bytearray(message.key),
        NULL if message.only_group is None else message.only_group,
        message.id,
        message.type,
        message.source,
        rfc3339(message.time),
        message.content_type,
        NULL if message.sequence is None else message.sequence,
        to_json(dict(message.headers)).decode() if message.headers else NULL,
        bytearray(message.body),
    )


def number_in_topic(seq: int) -> int:
    """Return a message's number within its topic, without the topic id in the high bits of `seq`."""
    return seq & ((1 << TOPIC_SHIFT) - 1)


def insert_messages(connection: sqlite3.Connection, topic_id: int, numbered: Mapping[int, Any]) -> int:
    """Insert the messages whose ids are new to the topic, and return how many were inserted.

    `numbered` maps each message's `seq` to its row from `columns_of`.
    """
    stored = 0
    numbers = list(numbered)
    rows = list(numbered.values())

    for start in range(0, len(rows), MAX_ROWS_PER_INSERT):
        chunk = rows[start : start + MAX_ROWS_PER_INSERT]
        padded = 1 << (len(chunk) - 1).bit_length()  # a power of two, so that few prepared statements are needed

        values: list[Any] = list(chain.from_iterable(chunk))
        values[0::COLUMN_COUNT] = numbers[start : start + MAX_ROWS_PER_INSERT]
        values[1::COLUMN_COUNT] = [topic_id] * len(chunk)
        values.extend([NULL] * (COLUMN_COUNT * (padded - len(chunk))))
        stored += connection.execute(_insert_sql(padded), values).rowcount
    return stored


@cache
def _insert_sql(rows: int) -> str:
    """Return an `INSERT` for this many rows. Padding rows, which are all NULL, are skipped."""
    row = f"({','.join('?' * COLUMN_COUNT)})"
    return (
        f"INSERT INTO message SELECT * FROM (VALUES {','.join([row] * rows)}) WHERE column1 IS NOT NULL "
        "ON CONFLICT (topic_id, id) DO NOTHING"
    )


def message_of(topic: str, columns: Sequence[Any]) -> Message:
    """Build a message from the columns in `MESSAGE_JSON`."""
    id_, key, only_group, type_, source, time, content_type, sequence, headers, body = columns
    return Message(
        topic,
        bytes.fromhex(body),
        id_,
        type_,
        source,
        datetime.fromisoformat(time),
        None if key is None else bytes.fromhex(key),
        content_type,
        sequence,
        only_group,
        NO_HEADERS if headers is None else MappingProxyType(_read_json(headers)[0]),
    )
