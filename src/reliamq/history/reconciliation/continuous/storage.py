"""Loads and stores the progress and the status of continuous reconciliation in `reliamq_history_progress`."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass
from typing import Any

from sqlalchemy import Table, insert, select, update
from sqlalchemy.ext.asyncio import AsyncConnection

from reliamq.database import now_seconds, permanent_errors
from reliamq.database.restores import require_restored
from reliamq.history.reconciliation.continuous.coverage import Coverage
from reliamq.history.reconciliation.continuous.progress import ReconciliationProgress
from reliamq.history.reconciliation.status import STATUS_ROW
from reliamq.history.storage.sources import Source
from reliamq.outbox.table import outbox_tables
from reliamq.stores.history_tables import history_tables

__all__ = ["Stored", "load_progress", "store_progress"]

PROGRESS_ROW = "reconciliation/progress"
MAX_UNCHECKED = 30
"""Keeps the status below 64 KB, the size of a text column on MySQL."""


@dataclass(frozen=True, slots=True)
class Stored:
    """The result of `load_progress`.

    Attributes:
        now: The database's time.
        checked_at: When the last round ended, or None.
        progress: The state after that round, or None.
    """

    now: float
    checked_at: float | None = None
    progress: ReconciliationProgress | None = None


async def load_progress(source: Source) -> Stored:
    """Read the state of an outbox. Raises the errors of the database."""
    table = history_tables(source.tables).progress

    with permanent_errors(source.engine.url):
        async with source.reading.connect() as connection:
            await connection.run_sync(require_restored, table)
            row = (await connection.execute(select(table).where(table.c.name == PROGRESS_ROW))).one_or_none()
            now = float(await connection.scalar(select(now_seconds())) or 0.0)

    return Stored(now) if row is None else Stored(now, row.checked_at, ReconciliationProgress.from_json(row.state))


async def store_progress(
    source: Source, progress: ReconciliationProgress, coverage: Coverage, *, is_complete: bool
) -> None:
    """Store the state and the status after a round. The caller holds the lock.

    Args:
        source: The outbox's database.
        progress: The new state.
        coverage: What it covers.
        is_complete: Whether every server could be read. If not, the status keeps its time, so that an alert fires.
    """
    table = history_tables(source.tables).progress
    unchecked = sorted(coverage.unchecked, key=lambda entry: entry.group is None)[:MAX_UNCHECKED]
    status = {
        "verified_until": progress.verified_until,
        "missing": progress.missing,
        "unknown": progress.unknown,
        "is_complete": is_complete and coverage.is_caught_up,
        "topics": coverage.topics,
        "unchecked": [asdict(entry) for entry in unchecked],
    }

    with permanent_errors(source.engine.url):
        async with source.engine.begin() as connection:
            await _put(connection, table, PROGRESS_ROW, progress.to_json(), renews_time=True)
            await _put(connection, table, STATUS_ROW, json.dumps(status), renews_time=is_complete)
            for name, state in coverage.rows.items():
                await _put(connection, table, name, state, renews_time=True)
            await connection.run_sync(require_restored, table, outbox_tables(source.tables).sent)


async def _put(connection: AsyncConnection, table: Table, name: str, state: str, *, renews_time: bool) -> None:
    if await connection.scalar(select(table.c.name).where(table.c.name == name)) is None:
        await connection.execute(insert(table).values(name=name, state=state, checked_at=now_seconds()))
        return

    values: dict[str, Any] = {"state": state, "checked_at": now_seconds()} if renews_time else {"state": state}
    await connection.execute(update(table).where(table.c.name == name).values(values))
