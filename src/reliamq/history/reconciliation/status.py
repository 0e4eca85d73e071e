"""Reads the latest result of continuous reconciliation, for the dashboard and the gauges."""

from __future__ import annotations

import json
from collections.abc import Collection, Sequence
from datetime import UTC, datetime
from functools import partial

from sqlalchemy import select
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.brokers.groups import UncheckedGroup
from reliamq.database import READING, lacks_table, permanent_errors
from reliamq.history.results import ReconciliationStatus
from reliamq.monitoring import DatabaseGauges, Gauge
from reliamq.settings import TableSettings
from reliamq.stores import Databases
from reliamq.stores.history_tables import history_tables
from reliamq.telemetry import names

__all__ = ["STATUS_ROW", "read_status", "status_gauges"]

STATUS_ROW = "reconciliation/status"
"""The row of `reliamq_history_progress` with the result. Version 0.2 writes only some of its fields."""
METRICS = (names.MISSING, names.UNKNOWN, names.VERIFIED_UNTIL, names.LAST_CHECK)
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
    return DatabaseGauges("the reconciliation table", METRICS, read, NEVER_CHECKED, DELAY_FACTOR)


async def _read_one(tables: TableSettings, engine: AsyncEngine) -> ReconciliationStatus | None:
    table = history_tables(tables).progress

    try:
        with permanent_errors(engine.url):
            async with engine.execution_options(**{READING: True}).connect() as connection:
                row = (await connection.execute(select(table).where(table.c.name == STATUS_ROW))).one_or_none()
    except DBAPIError as error:
        if lacks_table(error, table.name):
            return None
        raise

    if row is None:
        return None

    state = json.loads(row.state)
    is_overstated = state["unknown"] and "is_complete" not in state  # version 0.2 counts unknown messages as verified
    return ReconciliationStatus(
        checked_at=datetime.fromtimestamp(row.checked_at, UTC),
        verified_until=None if is_overstated else datetime.fromtimestamp(state["verified_until"], UTC),
        missing=state["missing"],
        unknown=state["unknown"],
        is_complete=state.get("is_complete", False),
        topics=tuple(state.get("topics", ())),
        unchecked=tuple(UncheckedGroup(**entry) for entry in state.get("unchecked", ())),
    )


def _combine(statuses: Collection[ReconciliationStatus], *, is_complete: bool) -> ReconciliationStatus:
    verified = [status.verified_until for status in statuses if status.verified_until is not None]
    return ReconciliationStatus(
        checked_at=min(status.checked_at for status in statuses),
        verified_until=min(verified) if is_complete and len(verified) == len(statuses) else None,
        missing=sum(status.missing for status in statuses),
        unknown=sum(status.unknown for status in statuses),
        is_complete=is_complete and all(status.is_complete for status in statuses),
        topics=tuple(sorted({topic for status in statuses for topic in status.topics})),
        unchecked=tuple(dict.fromkeys(entry for status in statuses for entry in status.unchecked)),
    )


async def _read_gauges(tables: TableSettings, engine: AsyncEngine) -> Sequence[Gauge]:
    status = await _read_one(tables, engine)
    if status is None:
        return NEVER_CHECKED

    gauges: list[Gauge] = [
        (names.LAST_CHECK, (), status.checked_at.timestamp()),
        (names.MISSING, (), status.missing),
        (names.UNKNOWN, (), status.unknown),
    ]
    if status.verified_until is not None:
        gauges.append((names.VERIFIED_UNTIL, (), status.verified_until.timestamp()))
    return gauges
