"""Loads and stores the progress and the status of continuous reconciliation in `reliamq_history_progress`."""

from __future__ import annotations

from dataclasses import asdict

from reliamq.history.reconciliation.continuous.coverage import Coverage
from reliamq.history.reconciliation.continuous.progress import ReconciliationProgress
from reliamq.history.storage.sources import Source
from reliamq.stores.progress_table.reconciliation import (
    ReconciliationRows,
    StoredProgress,
    StoredStatus,
)

__all__ = ["Stored", "load_progress", "store_progress"]

Stored = StoredProgress[ReconciliationProgress]

MAX_UNCHECKED = 30
"""Keeps the status below 64 KB, the size of a text column on MySQL."""


async def load_progress(source: Source) -> Stored:
    """Read the state of an outbox. Raises the errors of the database."""
    return await ReconciliationRows(source.engine, source.tables).read_progress(ReconciliationProgress.from_json)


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
    unchecked = sorted(coverage.unchecked, key=lambda entry: entry.group is None)[:MAX_UNCHECKED]
    status = StoredStatus(
        verified_until=progress.verified_until,
        missing=progress.missing,
        unknown=progress.unknown,
        diverged=progress.diverged,
        is_complete=is_complete and coverage.is_caught_up,
        topics=coverage.topics,
        unchecked=[asdict(entry) for entry in unchecked],
    )

    rows = ReconciliationRows(source.engine, source.tables)
    await rows.write(progress.to_json(), status, coverage.observations, renews_status=is_complete)
