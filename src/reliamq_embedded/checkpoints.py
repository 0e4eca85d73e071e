"""Stores each consumer group's checkpoint, which workers use to detect a restored file (S5)."""

from __future__ import annotations

import sqlite3
from collections.abc import Sequence

from reliamq_embedded.connection import has_table
from reliamq_embedded.database import Database

__all__ = ["EmbeddedCheckpoints", "delete_checkpoint"]

CREATE = """
CREATE TABLE IF NOT EXISTS checkpoint (
  topic TEXT NOT NULL, group_name TEXT NOT NULL, value INTEGER NOT NULL, PRIMARY KEY (topic, group_name)
) WITHOUT ROWID"""
READ = "SELECT topic, group_name, value FROM checkpoint"
WRITE = """
    INSERT INTO checkpoint VALUES (?, ?, ?)
    ON CONFLICT (topic, group_name) DO UPDATE SET value = max(value, excluded.value)
"""


class EmbeddedCheckpoints:
    """See `reliamq.spi.Checkpoints`."""

    def __init__(self, database: Database) -> None:
        self._database = database

    async def read(self, groups: Sequence[tuple[str, str]]) -> Sequence[int]:
        def job(connection: sqlite3.Connection) -> dict[tuple[str, str], int]:
            if not has_table(connection, "checkpoint"):
                return {}
            return {(topic, group): value for topic, group, value in connection.execute(READ)}

        stored = await self._database.read(job)
        return [stored.get(group, 0) for group in groups]

    async def write(self, groups: Sequence[tuple[str, str]], value: int) -> None:
        def job(connection: sqlite3.Connection) -> None:
            connection.execute(CREATE)
            connection.executemany(WRITE, [(*group, value) for group in groups])

        await self._database.write(job)


def delete_checkpoint(connection: sqlite3.Connection, topic: str, group: str) -> None:
    if has_table(connection, "checkpoint"):
        connection.execute("DELETE FROM checkpoint WHERE topic = ? AND group_name = ?", (topic, group))
