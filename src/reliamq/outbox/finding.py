"""Looks up unsent outbox rows by message id. Retained sent rows are not searched, because they have no such index."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, Literal

from sqlalchemy import Connection, select
from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.database import READING, has_table
from reliamq.outbox.claims.rows import COLUMNS, outbox_row
from reliamq.outbox.table import OutboxTables, outbox_tables
from reliamq.settings import TableSettings
from reliamq.spi import Message

__all__ = ["FoundRow", "find_rows"]


@dataclass(frozen=True, slots=True)
class FoundRow:
    """An unsent message in the outbox.

    Attributes:
        state: Whether the message is parked, pending (`waiting`) or delayed (`later`).
        at: When it was parked, when it was added, or when it is due, respectively.
        message: The message.
        attempts: How many times the broker has rejected it.
        error: The reason for the last rejection.
    """

    state: Literal["parked", "waiting", "later"]
    at: datetime
    message: Message
    attempts: int = 0
    error: str = ""


async def find_rows(engine: AsyncEngine, tables: TableSettings, message_id: str) -> Sequence[FoundRow]:
    """Return the unsent rows with this id, in all topics. SQLAlchemy errors propagate."""
    async with engine.execution_options(**{READING: True}).connect() as connection:
        return await connection.run_sync(_find, outbox_tables(tables), message_id)


def _find(connection: Connection, tables: OutboxTables, message_id: str) -> Sequence[FoundRow]:
    existing = [table for table in (tables.later, tables.message) if has_table(connection, table)]
    queries = [select(table).where(table.c.message_id == message_id) for table in existing]
    return [_to_found_row(row) for query in queries for row in connection.execute(query).mappings()]


def _to_found_row(row: Any) -> FoundRow:
    message = outbox_row([row.get(name, 0) for name in COLUMNS]).message
    if "due_at" in row:
        return FoundRow("later", datetime.fromtimestamp(row["due_at"], UTC), message)
    at = datetime.fromtimestamp(row["parked_at"] or row["created_at"], UTC)
    return FoundRow("parked" if row["parked_at"] else "waiting", at, message, row["attempts"], row["error"] or "")
