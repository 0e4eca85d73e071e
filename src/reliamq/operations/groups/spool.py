"""Holds ids and messages in a temporary file, because a topic may retain millions of them."""

from __future__ import annotations

import pickle
import sqlite3
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace

from reliamq.spi import Message

__all__ = ["IdSet", "MessageList", "open_spool"]

PAGE = 500
PAGE_BYTES = 4 * 2**20


def open_spool() -> sqlite3.Connection:
    """Return a private database, which creates its file only when it outgrows its cache, and deletes it on closing."""
    connection = sqlite3.connect("")
    connection.executescript(
        """
        PRAGMA temp_store = FILE;
        PRAGMA journal_mode = OFF;
        CREATE TABLE list (number INTEGER PRIMARY KEY);
        CREATE TABLE member (list, id, PRIMARY KEY (list, id)) WITHOUT ROWID;
        CREATE TABLE message (position INTEGER PRIMARY KEY, list, type, id, content, UNIQUE (list, type, id));
        CREATE INDEX message_order ON message (list, position);
        """
    )
    return connection


class IdSet:
    """A set of message ids in a database from `open_spool`."""

    def __init__(self, spool: sqlite3.Connection) -> None:
        self._spool = spool
        self._number = spool.execute("INSERT INTO list DEFAULT VALUES").lastrowid
        self._length = 0

    def __len__(self) -> int:
        return self._length

    def __contains__(self, message_id: str) -> bool:
        found = self._spool.execute("SELECT 1 FROM member WHERE list = ? AND id = ?", self._key(message_id))
        return found.fetchone() is not None

    def __sub__(self, other: IdSet) -> IdSet:
        difference = IdSet(self._spool)
        difference._length = self._spool.execute(
            "INSERT INTO member SELECT ?, id FROM member AS own WHERE list = ? "
            "AND NOT EXISTS (SELECT 1 FROM member WHERE list = ? AND id = own.id)",
            (difference._number, self._number, other._number),
        ).rowcount
        return difference

    def add(self, message_id: str) -> None:
        self._length += self._spool.execute(
            "INSERT OR IGNORE INTO member VALUES (?, ?)", self._key(message_id)
        ).rowcount

    def discard(self, message_id: str) -> None:
        self._length -= self._spool.execute(
            "DELETE FROM member WHERE list = ? AND id = ?", self._key(message_id)
        ).rowcount

    def pages(self) -> Iterator[Sequence[str]]:
        """Yield the ids in pages."""
        query = "SELECT id FROM member WHERE list = ? AND id > ? ORDER BY id LIMIT ?"
        after = b""
        while rows := self._spool.execute(query, (self._number, after, PAGE)).fetchall():
            yield [message_id.decode(errors="surrogatepass") for (message_id,) in rows]
            (after,) = rows[-1]

    def _key(self, message_id: str) -> tuple[int | None, bytes]:
        return self._number, _encode(message_id)


class MessageList:
    """Messages with their Unix times, in a database from `open_spool`. Later copies of a message are left out."""

    def __init__(self, spool: sqlite3.Connection) -> None:
        self._spool = spool
        self._number = spool.execute("INSERT INTO list DEFAULT VALUES").lastrowid
        self._length = 0

    def __len__(self) -> int:
        return self._length

    def extend(self, entries: Iterable[tuple[Message, float]]) -> None:
        for message, time in entries:
            content = pickle.dumps((replace(message, headers=dict(message.headers)), time))
            self._length += self._spool.execute(
                "INSERT OR IGNORE INTO message (list, type, id, content) VALUES (?, ?, ?, ?)",
                (self._number, _encode(message.type), _encode(message.id), content),
            ).rowcount

    def pages(self) -> Iterator[Sequence[tuple[Message, float]]]:
        """Yield the entries in the order in which they were added, in pages of a limited size."""
        query = "SELECT position, content FROM message WHERE list = ? AND position > ? ORDER BY position LIMIT ?"
        after = 0
        while True:
            page = []
            size = 0
            for position, content in self._spool.execute(query, (self._number, after, PAGE)):
                page.append(pickle.loads(content))  # noqa: S301  # this process has written it
                size += len(content)
                after = position
                if size >= PAGE_BYTES:
                    break

            if not page:
                return
            yield page


def _encode(text: str) -> bytes:
    return text.encode(errors="surrogatepass")
