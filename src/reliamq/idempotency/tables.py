"""The tables for processed ids, leases and locks. Alembic finds them through `reliamq.metadata`.

Times are Unix times on the database's clock. Tables that grow have an index for finding expired rows (I5).
"""

from __future__ import annotations

import time
from functools import cache

from sqlalchemy import BigInteger, Boolean, Column, Connection, Double, Engine, Index, Integer, MetaData, String, Table
from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.database import BY_BYTES, LARGE_BINARY, create_alone, create_missing_tables, permanent_errors, renamed
from reliamq.database.schema.shapes import OPTIONAL_COLUMN
from reliamq.settings import DEFAULT_TABLES, TableSettings
from reliamq.spi import ProcessedId

__all__ = [
    "create_tables",
    "create_tables_async",
    "key_of",
    "lease",
    "lock",
    "metadata",
    "metadata_for",
    "next_token",
    "placed",
    "processed",
]

metadata = MetaData()


def _identity_columns() -> list[Column[str]]:
    return [
        Column("topic", String(150), primary_key=True),
        Column("group_name", String(150), primary_key=True),
        Column("message_type", String(255), primary_key=True),
        Column("message_id", String(200), primary_key=True),
    ]


processed = Table(
    "reliamq_processed",
    metadata,
    *_identity_columns(),
    Column("expires_at", Double, nullable=False),
    Column("fingerprint", Integer, info={OPTIONAL_COLUMN: True}),
    Index("reliamq_processed_expiry", "expires_at"),
    **BY_BYTES,
)
"""The inbox: one row for each message that a group has processed, inserted in the handler's transaction (I2)."""

lease = Table(
    "reliamq_lease",
    metadata,
    *_identity_columns(),
    Column("token", BigInteger, nullable=False),
    Column("until", Double, nullable=False),
    Column("done", Boolean, nullable=False),
    Column("result", LARGE_BINARY),
    Column("expires_at", Double, nullable=False),
    Index("reliamq_lease_expiry", "expires_at"),
    **BY_BYTES,
)
"""The leases and completion records of effects outside the database (I3)."""

lock = Table(
    "reliamq_lock",
    metadata,
    Column("name", String(255), primary_key=True),
    Column("token", BigInteger, nullable=False),
    Column("owner", String(100)),
    Column("until", Double, nullable=False),
    **BY_BYTES,
)
"""The distributed locks (I4), pauses, checkpoints and rate limits; see `reliamq.stores.lock_table`."""


@cache
def metadata_for(tables: TableSettings) -> MetaData:
    """Return the three tables with the configured prefix and schema."""
    return metadata if tables == DEFAULT_TABLES else renamed(metadata, tables.prefix, tables.schema)


def placed(table: Table, tables: TableSettings) -> Table:
    """Return `processed`, `lease` or `lock` with the configured prefix and schema."""
    name = tables.prefix + table.name.removeprefix(DEFAULT_TABLES.prefix)
    return next(candidate for candidate in metadata_for(tables).sorted_tables if candidate.name == name)


def key_of(identity: ProcessedId) -> dict[str, str]:
    """Return the primary key of a message's row in `processed` or `lease`, by column name."""
    return {
        "topic": identity.topic,
        "group_name": identity.group,
        "message_type": identity.message_type,
        "message_id": identity.message_id,
    }


def next_token(last: int = 0) -> int:
    """Return a fencing token that is greater than `last`, the token of the previous holder."""
    # Based on the time in milliseconds, so that tokens keep increasing after a restore from a backup
    return max(last + 1, time.time_ns() // 1_000_000)


def create_tables(engine: Engine, *, tables: TableSettings = DEFAULT_TABLES) -> None:
    """Create the missing tables for processed ids, leases and locks, with the prefix and schema in `tables`."""
    with permanent_errors(engine.url), engine.begin() as connection:
        _create(connection, tables)


async def create_tables_async(engine: AsyncEngine, *, tables: TableSettings = DEFAULT_TABLES) -> None:
    """Do what `create_tables` does, with an async engine."""
    with permanent_errors(engine.url):
        async with engine.begin() as connection:
            await connection.run_sync(_create, tables)


def _create(connection: Connection, tables: TableSettings) -> None:
    create_alone(connection)
    create_missing_tables(connection, metadata_for(tables))
