"""Holds lists that can have millions of entries in a temporary file, so that memory stays flat."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Iterator, Mapping, Sequence

__all__ = ["Spool"]

PAGE = 500


class Spool:
    """Numbered lists of dead letters and of missing messages.

    They are in a private SQLite database, which creates its file only when it outgrows its cache of 2 MB, and deletes
    the file when it is closed. Each call takes at most milliseconds, so it runs in the event loop.
    """

    def __init__(self) -> None:
        self._connection = sqlite3.connect("")
        self._connection.executescript(
            """
            PRAGMA temp_store = FILE;
            PRAGMA journal_mode = OFF;
            CREATE TABLE dead (list, id, died_at, PRIMARY KEY (list, id)) WITHOUT ROWID;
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

    def add_dead(self, number: int, letters: Iterable[tuple[str, float]]) -> None:
        """Add the message ids of dead letters, with the Unix times at which they died."""
        rows = [(number, _encode(message_id), died_at) for message_id, died_at in letters]
        with self._connection:
            self._connection.executemany("INSERT OR REPLACE INTO dead VALUES (?, ?, ?)", rows)

    def find_dead(self, number: int, ids: Sequence[str]) -> Mapping[str, float]:
        """Return those of `ids` that are in a list of dead letters, with the Unix times at which they died."""
        query = f"SELECT id, died_at FROM dead WHERE list = ? AND id IN ({', '.join('?' * len(ids))})"  # noqa: S608
        found = self._connection.execute(query, (number, *map(_encode, ids)))
        return {message_id.decode(): died_at for message_id, died_at in found}

    def add_missing(self, number: int, messages: Iterable[tuple[int, str]]) -> None:
        """Add the outbox positions and the ids of missing messages."""
        rows = [(number, position, message_id) for position, message_id in messages]
        with self._connection:
            self._connection.executemany("INSERT OR REPLACE INTO missing VALUES (?, ?, ?)", rows)

    def missing(self, number: int) -> Iterator[Sequence[tuple[int, str]]]:
        """Yield the positions and ids in a list of missing messages in pages, ordered by position."""
        query = "SELECT position, id FROM missing WHERE list = ? AND position > ? ORDER BY position LIMIT ?"
        after = -1
        while page := self._connection.execute(query, (number, after, PAGE)).fetchall():
            yield page
            after = page[-1][0]


def _encode(message_id: str) -> bytes:
    return message_id.encode(errors="surrogatepass")  # the id of an external message may be any text
