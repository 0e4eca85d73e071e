"""Adds the due runs of schedules to the outbox of one database, each of them once (O10).

There is no leader.  Every worker tries to advance a schedule's row from the values that it has read, and only the one
that comes first finds them still there.  That worker adds the runs in the same transaction.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress

from sqlalchemy import Table, insert, select, update
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine, AsyncSession

from reliamq import outbox
from reliamq.database import READING, lasting_faults, now_seconds
from reliamq.outbox.due import needing
from reliamq.outbox.table import outbox_tables
from reliamq.outbox.transaction_settings import set_idle_timeout
from reliamq.runtime.clock import Clock
from reliamq.schedules.schedule import Progress, Schedule, ScheduledRun
from reliamq.settings import TableSettings
from reliamq.spi import rfc3339

__all__ = ["Runs"]


class Runs:
    """Adds the runs of schedules to one outbox."""

    def __init__(self, engine: AsyncEngine, tables: TableSettings, clock: Clock) -> None:
        if engine.dialect.name != "sqlite":  # at a stricter level, the worker that comes second would get an error
            engine = engine.execution_options(isolation_level="READ COMMITTED")
        self._engine, self._clock = engine, clock
        self._table: Table = outbox_tables(tables).schedule

    async def add_due(self, schedules: Collection[Schedule]) -> float:
        """Add the runs that are due, and return the seconds until the next run of any schedule.

        Raises ConfigurationError if the table is missing, NotPermitted, and OSError or an error of SQLAlchemy.
        Cancelled: a run is added together with the progress of its schedule, or not at all.
        """
        with lasting_faults(self._engine.url), needing(self._table):
            while True:
                now, stored = await self._read()
                if not any([await self._advance(one, stored.get(one.name), int(now)) for one in schedules]):
                    return min(next(one.times.after(int(now)), math.inf) for one in schedules) - now

    async def _read(self) -> tuple[float, Mapping[str, Progress]]:
        """Return the time, and the progress of each schedule by its name."""
        async with self._engine.execution_options(**{READING: True}).connect() as connection:
            rows = await connection.execute(select(self._table))
            now = (await connection.execute(select(now_seconds()))).scalar_one()
        return self._clock.shared(float(now)), {one.name: Progress(one.rule, one.done_until) for one in rows}

    async def _advance(self, schedule: Schedule, stored: Progress | None, now: int) -> bool:
        """Store a schedule's progress and add its due runs.  Return whether to look again, because some were due."""
        runs, progress = schedule.advance(stored, now)
        if stored is None:
            await self._begin(schedule.name, progress)
        elif progress != stored:
            async with AsyncSession(self._engine) as session, session.begin():
                if await self._replace(await session.connection(), schedule.name, stored, progress):
                    _add(session, schedule, runs)

        schedule.backlog.added_until = progress.done_until
        return bool(runs)

    async def _begin(self, name: str, progress: Progress) -> None:
        with suppress(IntegrityError):  # another worker came first
            async with self._engine.begin() as connection:
                await set_idle_timeout(connection)
                await connection.execute(insert(self._table).values(name=name, **progress._asdict()))

    async def _replace(self, connection: AsyncConnection, name: str, old: Progress, new: Progress) -> bool:
        """Replace a schedule's progress, and return True, unless another worker has changed it."""
        row = self._table.c
        await set_idle_timeout(connection)
        as_read = row.name == name, row.rule == old.rule, row.done_until == old.done_until
        return (await connection.execute(update(self._table).where(*as_read).values(new._asdict()))).rowcount == 1


def _add(session: AsyncSession, schedule: Schedule, runs: Sequence[ScheduledRun]) -> None:
    for run in runs:
        outbox.add(session, schedule.topic, run, id=f"{schedule.name}@{rfc3339(run.due_at)}")
