"""Reads the latest result of continuous reconciliation, for the dashboard and the gauges."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from datetime import UTC, datetime
from functools import partial

from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.brokers.groups import UncheckedGroup
from reliamq.history.reconciliation.continuous.affected import sum_of
from reliamq.history.results import AffectedGroup, ReconciliationStatus
from reliamq.monitoring import DatabaseGauges, Gauge
from reliamq.settings import TableSettings
from reliamq.stores import Databases
from reliamq.stores.progress_table.reconciliation import ReconciliationRows
from reliamq.telemetry import names

__all__ = ["read_status", "status_gauges"]

METRICS = (names.MISSING, names.UNKNOWN, names.DIVERGED, names.VERIFIED_UNTIL, names.LAST_CHECK)
DELAY_FACTOR = 2
NEVER_CHECKED: Sequence[Gauge] = [(names.LAST_CHECK, (), 0)]
"""Lets an alert notice that no check succeeds."""


async def read_status(databases: Databases) -> ReconciliationStatus | None:
    """See `reliamq.Reliamq.reconciliation_status`."""
    found = []
    statuses = await databases.for_each(partial(_read_one, databases.settings.tables))
    for status in statuses.values():
        if isinstance(status, Exception):  # a total without this tenant could hide a loss
            raise status
        if status is not None:
            found.append(status)

    return _combine(found, is_complete=len(found) == len(statuses)) if found else None


def status_gauges(tables: TableSettings) -> DatabaseGauges:
    """Return the gauges of continuous reconciliation."""
    read = partial(_read_gauges, tables)
    return DatabaseGauges("reconciliation-gauges", METRICS, read, NEVER_CHECKED, DELAY_FACTOR)


async def _read_one(tables: TableSettings, engine: AsyncEngine) -> ReconciliationStatus | None:
    if (stored := await ReconciliationRows(engine, tables).read_status()) is None:
        return None

    checked_at, status = stored
    return ReconciliationStatus(
        checked_at=datetime.fromtimestamp(checked_at, UTC),
        verified_until=None if status.verified_until is None else datetime.fromtimestamp(status.verified_until, UTC),
        missing=status.missing,
        unknown=status.unknown,
        diverged=status.diverged,
        is_complete=status.is_complete,
        topics=tuple(status.topics),
        unchecked=tuple(UncheckedGroup(**entry) for entry in status.unchecked),
        affected=tuple(AffectedGroup(**entry) for entry in status.affected),
    )


def _combine(statuses: Collection[ReconciliationStatus], *, is_complete: bool) -> ReconciliationStatus:
    verified = [status.verified_until for status in statuses if status.verified_until is not None]
    return ReconciliationStatus(
        checked_at=min(status.checked_at for status in statuses),
        verified_until=min(verified) if is_complete and len(verified) == len(statuses) else None,
        missing=sum(status.missing for status in statuses),
        unknown=sum(status.unknown for status in statuses),
        diverged=sum(status.diverged for status in statuses),
        is_complete=is_complete and all(status.is_complete for status in statuses),
        topics=tuple(sorted({topic for status in statuses for topic in status.topics})),
        unchecked=tuple(dict.fromkeys(entry for status in statuses for entry in status.unchecked)),
        affected=sum_of(group for status in statuses for group in status.affected),
    )


async def _read_gauges(tables: TableSettings, engine: AsyncEngine) -> Sequence[Gauge]:
    status = await _read_one(tables, engine)
    if status is None:
        return NEVER_CHECKED

    gauges: list[Gauge] = [
        (names.LAST_CHECK, (), status.checked_at.timestamp()),
        (names.MISSING, (), status.missing),
        (names.UNKNOWN, (), status.unknown),
        (names.DIVERGED, (), status.diverged),
    ]
    if status.verified_until is not None:
        gauges.append((names.VERIFIED_UNTIL, (), status.verified_until.timestamp()))
    return gauges
