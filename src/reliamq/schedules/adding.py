"""Adds each due run of a schedule to the outbox of one database exactly once (O10).

There is no leader. Every worker tries to advance a schedule's row with a compare-and-set, which only the first worker
wins. That worker adds the runs in the same transaction.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime

from sqlalchemy import Table, insert, select, update
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine, AsyncSession

from reliamq.database import READING, now_seconds, permanent_errors
from reliamq.database.access import read_committed
from reliamq.database.transaction_settings import set_idle_timeout
from reliamq.outbox import add
from reliamq.outbox.due import explain_missing_table
from reliamq.outbox.table import outbox_tables
from reliamq.runtime.clock import Clock
from reliamq.schedules.backlog import Observation
from reliamq.schedules.schedule import ON_TIME_SECONDS, Schedule, ScheduleCursor, ScheduledRun
from reliamq.settings import TableSettings
from reliamq.spi import rfc3339

__all__ = ["Runs"]

logger = logging.getLogger("reliamq.schedules")


class Runs:
    """Adds the runs of schedules to one outbox."""

    def __init__(self, engine: AsyncEngine, tables: TableSettings, clock: Clock) -> None:
        engine = read_committed(engine)  # at a stricter level, the worker that loses the race would get an error
        self._engine = engine
        self._clock = clock
        self._table: Table = outbox_tables(tables).schedule
        self._observations: dict[Schedule, Observation] = {}

    async def add_due(self, schedules: Collection[Schedule]) -> float:
        """Add the runs that are due, and return the seconds until the next run of any schedule.

        If the call is cancelled, a run is added together with the progress of its schedule, or not at all. OSError and
        SQLAlchemy errors propagate.

        Raises:
            ConfigurationError: The schedule table is missing.
            NotPermitted: The database user lacks a permission.
        """
        with permanent_errors(self._engine.url), explain_missing_table(self._table):
            while True:
                now, stored = await self._read()
                had_runs = [
                    await self._advance(schedule, stored.get(schedule.name), int(now)) for schedule in schedules
                ]
                if not any(had_runs):
                    return min(next(schedule.times.after(int(now)), math.inf) for schedule in schedules) - now

    def update_backlogs(self, tenant: str | None) -> None:
        """Pass what `add_due` has read to the schedules. `tenant` is the owner of the outbox."""
        for schedule, observation in self._observations.items():
            schedule.backlogs[tenant].observe(observation)

    async def _read(self) -> tuple[float, Mapping[str, ScheduleCursor]]:
        """Return the current time, and the progress of each schedule by name."""
        async with self._engine.execution_options(**{READING: True}).connect() as connection:
            rows = await connection.execute(select(self._table))
            now = (await connection.execute(select(now_seconds()))).scalar_one()
        return self._clock.shared(float(now)), {row.name: ScheduleCursor(row.rule, row.done_until) for row in rows}

    async def _advance(self, schedule: Schedule, stored: ScheduleCursor | None, now: int) -> bool:
        """Store a schedule's progress and add its due runs. Return whether any were due, in which case more may be."""
        runs, progress = schedule.advance(stored, now)
        if stored is None:
            await self._insert_progress(schedule.name, progress)
        elif progress != stored:
            async with AsyncSession(self._engine) as session, session.begin():
                if await self._replace(await session.connection(), schedule.name, stored, progress):
                    _add(session, schedule, runs)
                    _report_skipped_by_change(schedule, stored, now)

        self._observations[schedule] = Observation(now, None if stored is None else schedule.latest_run(stored))
        return bool(runs)

    async def _insert_progress(self, name: str, progress: ScheduleCursor) -> None:
        with suppress(IntegrityError):  # another worker inserted the row first
            async with self._engine.begin() as connection:
                await set_idle_timeout(connection)
                await connection.execute(insert(self._table).values(name=name, **progress._asdict()))

    async def _replace(self, connection: AsyncConnection, name: str, old: ScheduleCursor, new: ScheduleCursor) -> bool:
        """Replace a schedule's progress and return True, or return False if another worker has changed it."""
        row = self._table.c
        await set_idle_timeout(connection)
        as_read = (row.name == name, row.rule == old.rule, row.done_until == old.done_until)
        return (await connection.execute(update(self._table).where(*as_read).values(new._asdict()))).rowcount == 1


def _report_skipped_by_change(schedule: Schedule, stored: ScheduleCursor, now: int) -> None:
    if stored.rule == schedule.times.rule or schedule.missed == "skip":
        return

    if any(schedule.times.between(stored.done_until, now - ON_TIME_SECONDS)):
        text = "schedule '%s': the expression or the zone has changed, so no run that was missed after %s is caught up"
        logger.warning(text, schedule.name, datetime.fromtimestamp(stored.done_until, UTC))


def _add(session: AsyncSession, schedule: Schedule, runs: Sequence[ScheduledRun]) -> None:
    for run in runs:
        add(session, schedule.topic, run, id=f"{schedule.name}@{rfc3339(run.due_at)}")
