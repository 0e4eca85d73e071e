"""Stores the metadata that services share; see `reliamq.spi.Metadata`."""

from __future__ import annotations

import sqlite3
from collections.abc import Mapping

from reliamq.spi import MetadataEntry
from reliamq_embedded.connection import has_table
from reliamq_embedded.database import Database

__all__ = ["EmbeddedMetadata"]

CREATE = "CREATE TABLE IF NOT EXISTS metadata (name TEXT PRIMARY KEY, value BLOB NOT NULL, revision INTEGER NOT NULL)"
READ = "SELECT name, value, revision FROM metadata"
INSERT = "INSERT INTO metadata VALUES (?, ?, 1) ON CONFLICT (name) DO NOTHING"
UPDATE = "UPDATE metadata SET value = ?, revision = revision + 1 WHERE name = ? AND revision = ?"


class EmbeddedMetadata:
    """See `reliamq.spi.Metadata`."""

    def __init__(self, database: Database) -> None:
        self._database = database

    async def read(self) -> Mapping[str, MetadataEntry]:
        def job(connection: sqlite3.Connection) -> dict[str, MetadataEntry]:
            if not has_table(connection, "metadata"):
                return {}
            return {name: MetadataEntry(value, revision) for name, value, revision in connection.execute(READ)}

        if self._database.is_missing:
            return {}
        async with self._database.opened():
            return await self._database.read(job)

    async def write(self, name: str, value: bytes, *, revision: int) -> bool:
        def job(connection: sqlite3.Connection) -> bool:
            connection.execute(CREATE)
            if revision:
                return bool(connection.execute(UPDATE, (value, name, revision)).rowcount)
            return bool(connection.execute(INSERT, (name, value)).rowcount)

        async with self._database.opened():
            return await self._database.write(job)

    async def delete(self, name: str) -> None:
        def job(connection: sqlite3.Connection) -> None:
            if has_table(connection, "metadata"):
                connection.execute("DELETE FROM metadata WHERE name = ?", (name,))

        if not self._database.is_missing:
            async with self._database.opened():
                await self._database.write(job)
