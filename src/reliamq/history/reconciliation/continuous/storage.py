"""Loads and stores the progress and the status of continuous reconciliation in `reliamq_history_progress`."""

from __future__ import annotations

import json
from dataclasses import asdict, replace

from reliamq.history.reconciliation.continuous.coverage import Coverage
from reliamq.history.reconciliation.continuous.details import MAX_ROW_BYTES, decode_details, encode_details
from reliamq.history.reconciliation.continuous.progress import ReconciliationProgress
from reliamq.history.storage.sources import Source
from reliamq.runtime.stored_json import encode_record
from reliamq.stores.progress_table.reconciliation import (
    ReconciliationRows,
    StoredProgress,
    StoredStatus,
)

__all__ = ["Stored", "load_progress", "status_of", "store_progress"]

Stored = StoredProgress[ReconciliationProgress]

MAX_UNCHECKED = 30
"""Keeps the status below 64 KB, the size of a text column on MySQL."""


async def load_progress(source: Source) -> Stored:
    """Read the state of an outbox. Raises the errors of the database."""
    return await ReconciliationRows(source.engine, source.tables).read_progress(_parse)


def _parse(text: str, details: str | None) -> ReconciliationProgress | None:
    progress = ReconciliationProgress.from_json(text)
    if progress is not None and details is not None:
        decode_details(progress, text, details)
    return progress


async def store_progress(
    source: Source,
    progress: ReconciliationProgress,
    coverage: Coverage,
    status: StoredStatus | None,
    checked_at: float | None,
) -> None:
    """Store the state and the status after a round. The caller holds the lock.

    Args:
        source: The outbox's database.
        progress: The new state.
        coverage: What it covers.
        status: The new status, or None to keep the last one.
        checked_at: Its time. None after an incomplete round: the status then keeps its time, so that an alert fires.
    """
    text = progress.to_json()
    rows = ReconciliationRows(source.engine, source.tables)
    await rows.write(text, encode_details(progress, text), status, coverage.observations, checked_at=checked_at)


def status_of(progress: ReconciliationProgress, coverage: Coverage, *, is_complete: bool) -> StoredStatus:
    """Return the status after a round. `is_complete` says whether every server could be read."""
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

    affected = []
    room = MAX_ROW_BYTES - len(encode_record(status))
    for entry in map(asdict, progress.affected):
        room -= len(json.dumps(entry)) + len(", ")
        if room < 0:
            break
        affected.append(entry)
    return replace(status, affected=affected)
