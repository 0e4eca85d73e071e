"""The embedded broker beside bare SQLite: ``python -m benchmarks.embedded [MESSAGES]``.

The bare client keeps a table in a file with WAL and ``synchronous = FULL``.  It inserts what all waiting callers want
in one commit, and deletes each batch that it has read in one commit.
"""

from __future__ import annotations

import json
import sqlite3
import tempfile
from collections.abc import AsyncGenerator, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, closing, contextmanager
from typing import Self

from benchmarks.broker import BATCH, Broker, gathering
from benchmarks.measuring import Send
from benchmarks.orders import Order, order
from benchmarks.throughput import main
from reliamq.spi import Message, cloudevent_attributes

__all__ = ["BROKER", "Order", "order"]


class Embedded(Broker):
    title = "embedded"
    keeps_messages = False

    def __init__(self, url: str, bare: sqlite3.Connection) -> None:
        super().__init__(url)
        self._bare = bare

    @classmethod
    @contextmanager
    def running(cls) -> Iterator[Self]:
        with tempfile.TemporaryDirectory() as folder, closing(sqlite3.connect(f"{folder}/bare.db")) as bare:
            bare.executescript("PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL; PRAGMA fullfsync = ON")
            yield cls(f"embedded:///{folder}/broker.db", bare)

    async def version(self) -> str:
        return f"on SQLite {sqlite3.sqlite_version}"

    async def create(self, topic: str) -> None:
        self._bare.execute(f'CREATE TABLE "{topic}" (seq INTEGER PRIMARY KEY, key BLOB, attributes TEXT, body BLOB)')

    async def remove(self, prefix: str) -> None:
        """Do nothing, because the files go at the end."""

    def bare_publishing(self, topic: str, ready: Sequence[Message]) -> AbstractAsyncContextManager[Send]:
        rows = [(one.key, json.dumps(cloudevent_attributes(one)), one.body) for one in ready]

        async def store(numbers: list[int]) -> None:
            with self._bare:
                self._bare.executemany(f'INSERT INTO "{topic}" VALUES (NULL, ?, ?, ?)', [rows[one] for one in numbers])

        return gathering(store)

    async def bare_batches(self, topic: str) -> AsyncGenerator[Sequence[bytes]]:
        while rows := self._bare.execute(f'SELECT * FROM "{topic}" ORDER BY seq LIMIT {BATCH}').fetchall():
            yield [row[-1] for row in rows]
            with self._bare:
                self._bare.execute(f'DELETE FROM "{topic}" WHERE seq <= ?', rows[-1][:1])


BROKER = Embedded

if __name__ == "__main__":
    main(Embedded)
