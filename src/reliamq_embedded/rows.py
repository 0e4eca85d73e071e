"""Turns messages into rows of the database and back, and names the states of deliveries that `schema.sql` explains.

Python's sqlite3 releases the interpreter lock for each row, and waits milliseconds in a busy program to get it back.
So one statement writes a whole batch, and a query returns all its results in one row, as a JSON array.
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

from pydantic_core import to_json  # json.dumps takes five times as long, and every traced message has a header

from reliamq.spi import Message, rfc3339
from reliamq.spi.messages import NO_HEADERS

__all__ = [
    "BEHIND",
    "LARGEST_MESSAGE",
    "LEASED",
    "MESSAGE_JSON",
    "TOPIC_SHIFT",
    "WAITING",
    "columns_of",
    "insert_messages",
    "message_of",
    "number_in_topic",
]

WAITING, READY, LEASED, APART, BEHIND = range(5)
TOPIC_SHIFT = 40

LARGEST_BATCH = 256  # rows of one INSERT: 13 parameters each, of the 32,766 that SQLite takes
LARGEST_MESSAGE = 256 << 20  # bytes; as JSON it is twice that, and SQLite ends at a thousand million
NOTHING = float("nan")  # SQLite stores it as NULL
WIDTH = 13  # columns of a message
_read_json = json.JSONDecoder().raw_decode  # json.loads takes five times as long, to allow spaces around the text

MESSAGE_JSON = """m.id, iif(m.key IS NULL, NULL, hex(m.key)), m.only_group, m.type, m.source, m.time, m.content_type,
  m.sequence, m.headers, hex(m.body)"""


def columns_of(message: Message) -> tuple[Any, ...]:
    """Return the values of a message for the columns of the table `message`.

    Raises ValueError if SQLite cannot store one of them.
    """
    texts = f"{message.topic}{message.id}{message.type}{message.source}{message.content_type}{message.only_group}"
    if b"\0" in texts.encode():  # which raises ValueError for a lone surrogate
        raise ValueError("a NUL character in topic, id, type, source, content type or group")
    if abs(message.sequence or 0) >= 1 << 63:
        raise ValueError(f"the sequence number {message.sequence} is too large")
    # Python's sqlite3 looks for an adapter for each None and each bytes object, which takes a tenth of the time of
    # publishing.  So a missing value is NOTHING here, and bytes are a bytearray
    return (
        NOTHING,  # the numbers of the message and of its topic, which insert_messages knows
        NOTHING,
        message.size,
        NOTHING if message.key is None else bytearray(message.key),
        NOTHING if message.only_group is None else message.only_group,
        message.id,
        message.type,
        message.source,
        rfc3339(message.time),
        message.content_type,
        NOTHING if message.sequence is None else message.sequence,
        to_json(dict(message.headers)).decode() if message.headers else NOTHING,
        bytearray(message.body),
    )


def number_in_topic(seq: int) -> int:
    """Return a message's number within its topic, for people to read.  seq: its number among those of all topics."""
    return seq & ((1 << TOPIC_SHIFT) - 1)


def insert_messages(connection: sqlite3.Connection, topic_id: int, numbered: Mapping[int, Any]) -> int:
    """Store the messages whose ids the topic does not have yet, and return how many these are.

    numbered: what `columns_of` returns for each message, by its number among those of all topics.
    """
    stored, numbers, rows = 0, list(numbered), list(numbered.values())
    for start in range(0, len(rows), LARGEST_BATCH):
        part = rows[start : start + LARGEST_BATCH]
        room = 1 << (len(part) - 1).bit_length()  # a power of two, so that a few SQL texts serve batches of any size
        values: list[Any] = list(chain.from_iterable(part))
        values[0::WIDTH] = numbers[start : start + LARGEST_BATCH]
        values[1::WIDTH] = [topic_id] * len(part)
        values.extend([NOTHING] * (WIDTH * (room - len(part))))
        stored += connection.execute(_insert(room), values).rowcount
    return stored


@cache
def _insert(rows: int) -> str:
    """Return SQL that stores up to `rows` messages; if there are fewer, the remaining values are NULL."""
    row = f"({','.join('?' * WIDTH)})"
    return (
        f"INSERT INTO message SELECT * FROM (VALUES {','.join([row] * rows)}) WHERE column1 IS NOT NULL "
        "ON CONFLICT (topic_id, id) DO NOTHING"
    )


def message_of(topic: str, columns: Sequence[Any]) -> Message:
    """Make a message of the values that were read from its row with the SQL `MESSAGE_JSON`."""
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
