"""Reads the latest result of continuous reconciliation, for the dashboard and the gauges."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from functools import partial

from sqlalchemy import select
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.database import READING, lacks_table, permanent_errors
from reliamq.history.results import ReconciliationStatus
from reliamq.history.tables import history_tables
from reliamq.monitoring import poll_source
from reliamq.settings import TableSettings
from reliamq.stores import Databases
from reliamq.telemetry import names
from reliamq.telemetry.registry import Labels, metrics_registry

__all__ = ["STATUS_ROW", "poll_status_gauges", "read_status"]

STATUS_ROW = "reconciliation/status"
"""The row of `reliamq_history_progress` with the result. Its state has `verified_until`, `missing` and `unknown`."""
METRICS = (names.MISSING, names.UNKNOWN, names.VERIFIED_UNTIL, names.LAST_CHECK)
DELAY_FACTOR = 2

Statuses = Mapping[str | None, ReconciliationStatus | Exception | None]  # by tenant


async def read_status(databases: Databases) -> ReconciliationStatus | None:
    """See `reliamq.Reliamq.reconciliation_status`."""
    found = []
    statuses = await _read_all(databases)
    for status in statuses.values():
        if isinstance(status, Exception):  # a total without this tenant could hide a loss
            raise status
        if status is not None:
            found.append(status)

    return _combine(found, is_complete=len(found) == len(statuses)) if found else None


async def poll_status_gauges(create_databases: Callable[[], Databases]) -> None:
    """Keep the gauges of continuous reconciliation up to date until cancelled. Errors are logged."""

    @asynccontextmanager
    async def connect() -> AsyncIterator[Callable[[], Awaitable[Statuses]]]:
        async with create_databases() as databases:
            yield partial(_read_all, databases)

    try:
        await poll_source("the reconciliation table", connect, _set_gauges, DELAY_FACTOR)
    finally:
        metrics_registry.replace(METRICS, ())


async def _read_all(databases: Databases) -> Statuses:
    return await databases.for_each(partial(_read_one, databases.settings.tables))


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
    return ReconciliationStatus(
        checked_at=datetime.fromtimestamp(row.checked_at, UTC),
        verified_until=datetime.fromtimestamp(state["verified_until"], UTC),
        missing=state["missing"],
        unknown=state["unknown"],
    )


def _combine(statuses: Collection[ReconciliationStatus], *, is_complete: bool) -> ReconciliationStatus:
    verified = [status.verified_until for status in statuses if status.verified_until is not None]
    return ReconciliationStatus(
        checked_at=min(status.checked_at for status in statuses),
        verified_until=min(verified) if is_complete else None,
        missing=sum(status.missing for status in statuses),
        unknown=sum(status.unknown for status in statuses),
    )


def _set_gauges(result: Statuses | Exception) -> None:
    gauges: list[tuple[names.Metric, Labels, float]] = []

    statuses: Statuses = {None: result} if isinstance(result, Exception) else result
    for tenant, status in statuses.items():
        labels: Labels = () if tenant is None else ((names.TENANT, tenant),)
        if not isinstance(status, ReconciliationStatus):  # an alert must notice that no check succeeds
            gauges.append((names.LAST_CHECK, labels, 0))
            continue

        gauges += [
            (names.LAST_CHECK, labels, status.checked_at.timestamp()),
            (names.MISSING, labels, status.missing),
            (names.UNKNOWN, labels, status.unknown),
        ]
        if status.verified_until is not None:
            gauges.append((names.VERIFIED_UNTIL, labels, status.verified_until.timestamp()))

    metrics_registry.replace(METRICS, gauges)
