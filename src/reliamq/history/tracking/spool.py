"""Holds collections that can have millions of entries in a temporary file, so that memory stays flat."""

from __future__ import annotations

import json
import logging
import sqlite3
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from datetime import datetime
from itertools import count
from typing import Any, NamedTuple

from reliamq.parts.paging import pages_of
from reliamq.spi import CLAIM_BYTES, DeadLetterRecord, Message, ReliamqError

__all__ = [
    "DeadLetterIndex",
    "IdSet",
    "MessageList",
    "Reference",
    "ReferenceList",
    "Spool",
    "SpooledMessage",
    "split_by_size",
]

logger = logging.getLogger("reliamq.history")

PAGE = 500
FILE_PROBE = """
    PRAGMA journal_mode = OFF;
    PRAGMA cache_size = 1;
    CREATE TABLE probe AS SELECT zeroblob(50000);
"""
"""Overflows the cache, so that SQLite creates its file."""
FILE_FAILED = "cannot use the temporary file for a long list of messages: {}; set TMPDIR to a folder with free space"
SCHEMA = """
    PRAGMA journal_mode = OFF;
    CREATE TABLE member (list, id, PRIMARY KEY (list, id)) WITHOUT ROWID;
    CREATE TABLE dead (list, id, type, died_at, PRIMARY KEY (list, id, type)) WITHOUT ROWID;
    CREATE TABLE reference (list, position, id, PRIMARY KEY (list, position)) WITHOUT ROWID;
    CREATE TABLE message (
        list, type, id, position, at, attributes, key, body, UNIQUE (list, position), UNIQUE (list, type, id)
    );
"""
JSON_ATTRIBUTES = ("topic", "id", "type", "source", "content_type", "sequence", "only_group")

Reference = tuple[int, str]
"""The position of a message in an outbox or in a `MessageList`, and the id that it has there."""


class Spool:
    """A private SQLite database, which opens for its first entry, and creates a file only beyond 2 MB.

    If no file can be written, the database is in memory. Reading or writing a page takes at most milliseconds, so it
    runs in the event loop.
    """

    def __init__(self) -> None:
        self.list_numbers = count()
        self._connection: sqlite3.Connection | None = None
        self._failure: sqlite3.OperationalError | None = None

    def write(self, statement: str, rows: Iterable[Sequence[object]]) -> int:
        """Run a statement for each row, and return the number of changes. Raises ReliamqError if the file fails."""
        try:
            return self._connect().executemany(statement, rows).rowcount
        except sqlite3.OperationalError as error:
            raise self._fail(error) from error

    def read(self, query: str, parameters: Sequence[object]) -> Iterator[Any]:
        """Yield the rows of a query. Raises ReliamqError if the file fails."""
        try:
            cursor = self._connect().execute(query, parameters)
            yield from iter(cursor.fetchone, None)
        except sqlite3.OperationalError as error:
            raise self._fail(error) from error

    def _connect(self) -> sqlite3.Connection:
        if self._failure is not None:  # without a journal, a failed write may have lost earlier entries
            raise self._failure

        if self._connection is None:
            name, temp_store = ("", "FILE") if _can_write_file() else (":memory:", "MEMORY")
            self._connection = sqlite3.connect(name)
            self._connection.executescript(f"PRAGMA temp_store = {temp_store}; {SCHEMA}")
        return self._connection

    def _fail(self, error: sqlite3.OperationalError) -> ReliamqError:
        self._failure = error
        return ReliamqError(FILE_FAILED.format(error))

    def close(self) -> None:
        """Delete all collections, and the file."""
        if self._connection is not None:
            self._connection.close()


def _can_write_file() -> bool:
    try:
        with closing(sqlite3.connect("")) as connection:
            connection.executescript(FILE_PROBE)
    except sqlite3.OperationalError as error:
        logger.debug("cannot write a temporary file, so lists of messages stay in memory: %s", error)
        return False
    return True


class _Collection:
    """The rows with one list number in one of the spool's tables."""

    def __init__(self, spool: Spool) -> None:
        self._spool = spool
        self._list = next(spool.list_numbers)
        self._length = 0

    def __len__(self) -> int:
        return self._length

    def _insert(self, statement: str, rows: Sequence[tuple[object, ...]]) -> None:
        if rows:
            self._length += self._spool.write(statement, rows)


class IdSet(_Collection):
    """A set of message ids."""

    def __contains__(self, message_id: str) -> bool:
        return bool(self.intersection([message_id]))

    def __sub__(self, other: IdSet) -> IdSet:
        difference = IdSet(self._spool)
        if not self:
            return difference

        difference._length = self._spool.write(
            "INSERT INTO member SELECT ?, id FROM member AS own WHERE list = ? "
            "AND NOT EXISTS (SELECT 1 FROM member WHERE list = ? AND id = own.id)",
            [(difference._list, self._list, other._list)],
        )
        return difference

    def add(self, message_id: str) -> None:
        row = (self._list, _encode(message_id))
        self._length += self._spool.write("INSERT OR IGNORE INTO member VALUES (?, ?)", [row])

    def discard(self, message_id: str) -> None:
        row = (self._list, _encode(message_id))
        self._length -= self._spool.write("DELETE FROM member WHERE list = ? AND id = ?", [row])

    def intersection(self, ids: Sequence[str]) -> set[str]:
        if not self:
            return set()

        query = f"SELECT id FROM member WHERE list = ? AND id IN ({_placeholders(ids)})"  # noqa: S608
        found = self._spool.read(query, (self._list, *map(_encode, ids)))
        return {_decode(message_id) for (message_id,) in found}

    def pages(self) -> Iterator[Sequence[str]]:
        query = "SELECT id FROM member WHERE list = ? AND id > ? ORDER BY id LIMIT ?"
        after = b""
        while self and (rows := list(self._spool.read(query, (self._list, after, PAGE)))):
            yield [_decode(message_id) for (message_id,) in rows]
            (after,) = rows[-1]


class DeadLetterIndex(_Collection):
    """The ids and types of dead letters, with the Unix times at which they died. Its length counts each version."""

    def extend(self, records: Iterable[DeadLetterRecord]) -> None:
        rows = [
            (self._list, _encode(record.message.id), _encode(record.message.type), record.died_at.timestamp())
            for record in records
        ]
        self._insert("INSERT OR REPLACE INTO dead VALUES (?, ?, ?, ?)", rows)

    def find(self, message_type: str, ids: Sequence[str]) -> Mapping[str, float]:
        """Return those of `ids` that have a dead letter of this type or of none, with their times."""
        if not self:
            return {}

        query = f"SELECT id, died_at FROM dead WHERE list = ? AND type IN (?, x'') AND id IN ({_placeholders(ids)})"  # noqa: S608
        found = self._spool.read(query, (self._list, _encode(message_type), *map(_encode, ids)))
        return {_decode(message_id): died_at for message_id, died_at in found}


class ReferenceList(_Collection):
    """References with distinct positions. They can be added in any order, and are read in the order of positions."""

    def extend(self, references: Iterable[Reference]) -> None:
        rows = [(self._list, position, _encode(message_id)) for position, message_id in references]
        self._insert("INSERT OR IGNORE INTO reference VALUES (?, ?, ?)", rows)

    def pages(self) -> Iterator[Sequence[Reference]]:
        query = "SELECT position, id FROM reference WHERE list = ? AND position > ? ORDER BY position LIMIT ?"
        after = -1
        while self and (rows := list(self._spool.read(query, (self._list, after, PAGE)))):
            yield [(position, _decode(message_id)) for position, message_id in rows]
            after, _ = rows[-1]

    def ids(self) -> Iterator[str]:
        for page in self.pages():
            yield from (message_id for _, message_id in page)


class SpooledMessage(NamedTuple):
    position: int
    at: float
    message: Message


class MessageList(_Collection):
    """Messages with Unix times, in the order in which they were added. Later copies of a message are left out."""

    def add(self, message: Message, at: float) -> None:
        row = (self._list, _encode(message.type), _encode(message.id), len(self), at, *_encode_message(message))
        statement = "INSERT OR IGNORE INTO message VALUES (?, ?, ?, ?, ?, ?, ?, ?)"
        self._length += self._spool.write(statement, [row])

    def pages(self) -> Iterator[Sequence[SpooledMessage]]:
        for positions in pages_of(range(len(self)), PAGE):
            yield from self._read(positions)

    async def load(self, references: Sequence[Reference]) -> AsyncIterator[Mapping[int, Message]]:
        """Yield these messages by position, in ordered batches of a limited size."""
        for batch in self._read([position for position, _ in references]):
            yield {entry.position: entry.message for entry in batch}

    def _read(self, positions: Sequence[int]) -> Iterator[Sequence[SpooledMessage]]:
        rows = self._spool.read(
            "SELECT position, at, attributes, key, body FROM message "  # noqa: S608
            f"WHERE list = ? AND position IN ({_placeholders(positions)}) ORDER BY position",
            (self._list, *positions),
        )
        entries = (SpooledMessage(position, at, _decode_message(*columns)) for position, at, *columns in rows)
        return split_by_size(entries, lambda entry: entry.message.size)


def split_by_size[T](items: Iterable[T], size_of: Callable[[T], int]) -> Iterator[Sequence[T]]:
    """Yield the items in batches that exceed `CLAIM_BYTES` by at most one item."""
    batch: list[T] = []
    total = 0
    for item in items:
        batch.append(item)
        total += size_of(item)
        if total >= CLAIM_BYTES:
            yield batch
            batch = []
            total = 0

    if batch:
        yield batch


def _placeholders(values: Sequence[object]) -> str:
    return ", ".join("?" * len(values))


def _encode(text: str) -> bytes:
    return text.encode(errors="surrogatepass")  # the id of an external message may be any text


def _decode(data: bytes) -> str:
    return data.decode(errors="surrogatepass")


def _encode_message(message: Message) -> tuple[str, bytes | None, bytes]:
    attributes = {name: getattr(message, name) for name in JSON_ATTRIBUTES}
    return json.dumps([attributes, message.time.isoformat(), dict(message.headers)]), message.key, message.body


def _decode_message(text: str, key: bytes | None, body: bytes) -> Message:
    attributes, time, headers = json.loads(text)
    return Message(**attributes, time=datetime.fromisoformat(time), headers=headers, key=key, body=body)
