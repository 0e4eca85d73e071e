"""Stores the broker's identity, a random value, in its file (S6)."""

from __future__ import annotations

import sqlite3
import uuid

from reliamq_embedded.connection import has_table
from reliamq_embedded.database import Database

__all__ = ["read_identity"]


async def read_identity(database: Database) -> str:
    """See `reliamq.spi.KnowsIdentity.read_identity`."""
    async with database.opened():
        return await database.read(_read) or await database.write(_read_or_create)


def _read(connection: sqlite3.Connection) -> str | None:
    row = connection.execute("SELECT value FROM identity").fetchone() if has_table(connection, "identity") else None
    return None if row is None else str(row[0])


def _read_or_create(connection: sqlite3.Connection) -> str:
    if (identity := _read(connection)) is None:
        identity = str(uuid.uuid4())
        connection.execute("CREATE TABLE IF NOT EXISTS identity (value TEXT NOT NULL)")
        connection.execute("INSERT INTO identity VALUES (?)", (identity,))
    return identity
