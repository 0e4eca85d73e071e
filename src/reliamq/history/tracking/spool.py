"""Holds lists that can have millions of entries in a temporary file, so that memory stays flat."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Iterator, Mapping, Sequence

from reliamq.spi import DeadLetterRecord

__all__ = ["Spool"]

PAGE = 500


class Spool:
    """Numbered lists of dead letters, of pending messages and of missing messages.

    They are in a private SQLite database, which creates its file only when it outgrows its cache of 2 MB, and deletes
    the file when it is closed. Each call takes at most milliseconds, so it runs in the event loop.
    """

    def __init__(self) -> None:
        self._connection = sqlite3.connect("")
        self._connection.executescript(
            """
            PRAGMA temp_store = FILE;
            PRAGMA journal_mode = OFF;
            CREATE TABLE dead (list, id, type, died_at, PRIMARY KEY (list, id, type)) WITHOUT ROWID;
            CREATE TABLE pending (list, id, is_retrying, PRIMARY KEY (list, id, is_retrying)) WITHOUT ROWID;
            CREATE TABLE missing (list, position, id, PRIMARY KEY (list, position)) WITHOUT ROWID;
            """
        )
        self._lists = 0

    def close(self) -> None:
        """Delete all lists."""
        self._connection.close()

    def new_list(self) -> int:
        """Return the number of an empty list."""
        self._lists += 1
        return self._lists

    def add_dead(self, number: int, letters: Iterable[DeadLetterRecord]) -> None:
        """Add the ids and types of dead letters, with the Unix times at which they died."""
        rows = [
            (number, _encode(letter.message.id), _encode(letter.message.type), letter.died_at.timestamp())
            for letter in letters
        ]
        with self._connection:
            self._connection.executemany("INSERT OR REPLACE INTO dead VALUES (?, ?, ?, ?)", rows)

    def find_dead(self, number: int, message_type: str, ids: Sequence[str]) -> Mapping[str, float]:
        """Return those of `ids` that have a dead letter of this type or of none, with the Unix times of failure."""
        placeholders = ", ".join("?" * len(ids))
        query = f"SELECT id, died_at FROM dead WHERE list = ? AND type IN (?, x'') AND id IN ({placeholders})"  # noqa: S608
        found = self._connection.execute(query, (number, _encode(message_type), *map(_encode, ids)))
        return {message_id.decode(): died_at for message_id, died_at in found}

    def add_pending(self, number: int, message_id: str, is_retrying: bool = False) -> None:
        """Add the id of a message that is or may be pending."""
        row = (number, _encode(message_id), is_retrying)
        self._connection.execute("INSERT OR IGNORE INTO pending VALUES (?, ?, ?)", row)

    def find_pending(self, number: int, ids: Sequence[str]) -> Mapping[str, bool]:
        """Return those of `ids` that are in a list of pending messages, and whether each is being retried."""
        placeholders = ", ".join("?" * len(ids))
        query = f"SELECT id, max(is_retrying) FROM pending WHERE list = ? AND id IN ({placeholders}) GROUP BY id"  # noqa: S608
        found = self._connection.execute(query, (number, *map(_encode, ids)))
        return {message_id.decode(): bool(is_retrying) for message_id, is_retrying in found}

    def count_pending(self, number: int) -> int:
        """Return the length of a list of pending messages."""
        return int(self._connection.execute("SELECT count(*) FROM pending WHERE list = ?", (number,)).fetchone()[0])

    def add_missing(self, number: int, messages: Iterable[tuple[int, str]]) -> None:
        """Add the outbox positions and the ids of missing messages."""
        rows = [(number, position, message_id) for position, message_id in messages]
        with self._connection:
            self._connection.executemany("INSERT OR REPLACE INTO missing VALUES (?, ?, ?)", rows)

    def count_missing(self, number: int) -> int:
        """Return the length of a list of missing messages."""
        (count,) = self._connection.execute("SELECT count(*) FROM missing WHERE list = ?", (number,)).fetchone()
        return int(count)

    def missing(self, number: int) -> Iterator[Sequence[tuple[int, str]]]:
        """Yield the positions and ids in a list of missing messages in pages, ordered by position."""
        query = "SELECT position, id FROM missing WHERE list = ? AND position > ? ORDER BY position LIMIT ?"
        after = -1
        while page := self._connection.execute(query, (number, after, PAGE)).fetchall():
            yield page
            after = page[-1][0]


def _encode(text: str) -> bytes:
    return text.encode(errors="surrogatepass")  # the id of an external message may be any text
