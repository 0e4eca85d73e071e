"""Looks for signs that processes are using a database, which a fresh copy does not have."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Mapping, Sequence

from sqlalchemy import Connection, Table, func, select, text

from reliamq.app.metadata import metadata_for
from reliamq.database import READING, now_seconds
from reliamq.database.schema.tables import absent_tables
from reliamq.settings import TableSettings
from reliamq.spi import ConfigurationError
from reliamq.stores.lock_table.environment import DatabaseMark

__all__ = ["existing_tables", "require_unused"]

QUIET_SECONDS = 90.0
"""With the production profile, even an idle worker or relay writes more often than this."""
POLL_SECONDS = 1.0

WRITE_TIMES = {
    "outbox": "created_at",
    "outbox_lease": "until",
    "outbox_sent": "sent_at",
    "history_group": "last_seen_at",
    "history_progress": "checked_at",
}
POLLING_SESSIONS = text(
    "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid() "
    "AND backend_type = 'client backend' AND query_start > now() - interval '1 minute' AND query ~ :pattern"
)


def existing_tables(connection: Connection, settings: TableSettings) -> Mapping[str, Table]:
    """Return those of reliamq's tables that a database has, by their names without the prefix."""
    tables = metadata_for(settings).sorted_tables
    absent = absent_tables(connection, tables)
    return {table.name.removeprefix(settings.prefix): table for table in tables if table not in absent}


async def require_unused(marks: Sequence[DatabaseMark], tables: TableSettings, notify: Callable[[str], None]) -> None:
    """Raise ConfigurationError if a database is in use. After a recent write, wait to see whether another follows."""
    first = [await _observe(mark, tables) for mark in marks]
    age = min((now - written for now, times in first for written in times), default=QUIET_SECONDS)
    seconds = QUIET_SECONDS - max(age, 0.0)
    if seconds > 0:
        notify(f"the database was written recently; watching it for {seconds:.0f} s to be sure that nothing uses it")

    deadline = time.monotonic() + max(seconds, POLL_SECONDS)
    while time.monotonic() < deadline:
        await asyncio.sleep(POLL_SECONDS)
        for mark, (_, before) in zip(marks, first, strict=True):
            _, times = await _observe(mark, tables)
            if times != before:
                raise _in_use(mark, "a process is writing to reliamq's tables")


async def _observe(mark: DatabaseMark, settings: TableSettings) -> tuple[float, Sequence[float]]:
    """Return the database's time, and that of the last write to each table. Raise if another session polls them."""
    async with mark.engine.execution_options(**{READING: True}).connect() as connection:
        pattern = {"pattern": f"{settings.prefix}(outbox|lock)"}
        if connection.dialect.name == "postgresql" and await connection.scalar(POLLING_SESSIONS, pattern):
            raise _in_use(mark, "a worker or a relay is connected")

        tables = await connection.run_sync(existing_tables, settings)
        columns = [tables[name].c[column] for name, column in WRITE_TIMES.items() if name in tables]
        times = [await connection.scalar(select(func.max(column))) or 0.0 for column in columns]
        return float(await connection.scalar(select(now_seconds())) or 0.0), times


def _in_use(mark: DatabaseMark, evidence: str) -> ConfigurationError:
    return ConfigurationError(
        f"nothing was deleted, because {mark.label} is in use, so it may be the original: {evidence}; "
        "use the URL of a copy on which nothing runs"
    )
