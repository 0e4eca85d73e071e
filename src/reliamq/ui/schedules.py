"""Lists the cron schedules, with their progress in each outbox."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial

from pydantic import Field
from sqlalchemy import Table, select
from sqlalchemy.ext.asyncio import AsyncConnection

from reliamq.app import Reliamq
from reliamq.database import has_table, now_seconds
from reliamq.outbox.table import outbox_tables
from reliamq.schedules.schedule import ON_TIME_SECONDS, Schedule, ScheduleCursor
from reliamq.ui.params import Params, paginate
from reliamq.ui.tenants import read_outboxes, select_tenants

__all__ = ["ScheduleList", "ScheduleParams", "list_schedules"]

PAGE_SIZE = 50


class ScheduleParams(Params):
    tenant: str = Field(default="", max_length=100)
    page: int = Field(default=1, ge=1, le=100_000)


@dataclass(frozen=True, slots=True)
class ScheduleRow:
    """One schedule in one outbox.

    Attributes:
        topic: The name of the topic and of the group of its runs.
        is_started: Whether a worker has ever started the schedule.
        last_due_at: The due time of the last run that was added to the outbox. Null if there was none.
        overdue_since: The due time of the first run that no worker has added within a minute. Null if there is none.
    """

    name: str
    topic: str
    expression: str
    zone: str
    missed: str
    tenant: str | None
    is_started: bool
    last_due_at: datetime | None
    next_due_at: datetime | None
    overdue_since: datetime | None


@dataclass(frozen=True, slots=True)
class ScheduleList:
    """A page of up to 50 schedules, by tenant and name."""

    page: int
    pages: int
    schedules: list[ScheduleRow]
    troubles: list[str]


async def list_schedules(app: Reliamq, params: ScheduleParams) -> ScheduleList:
    """Return one page. Raise HTTPException for an unknown tenant."""
    schedules = sorted(app.schedules.values(), key=lambda schedule: schedule.name)
    tenants = sorted(await select_tenants(app, params.tenant), key=str)
    entries = [(tenant, schedule) for tenant in tenants for schedule in schedules]

    shown, page, pages = paginate(entries, params.page, PAGE_SIZE)

    read = partial(_read_progress, outbox_tables(app.settings.tables).schedule)
    by_tenant, troubles = await read_outboxes(app, {tenant for tenant, _ in shown}, read)

    rows = [_to_row(schedule, tenant, *by_tenant[tenant]) for tenant, schedule in shown if tenant in by_tenant]
    return ScheduleList(page, pages, rows, troubles)


async def _read_progress(table: Table, connection: AsyncConnection) -> tuple[int, Mapping[str, ScheduleCursor]]:
    """Return the database's time, and the progress of each schedule by name."""
    now = int((await connection.execute(select(now_seconds()))).scalar_one())
    if not await connection.run_sync(has_table, table):
        return now, {}
    return now, {row.name: ScheduleCursor(row.rule, row.done_until) for row in await connection.execute(select(table))}


def _to_row(schedule: Schedule, tenant: str | None, now: int, stored: Mapping[str, ScheduleCursor]) -> ScheduleRow:
    times = schedule.times
    progress = stored.get(schedule.name)

    last = None
    overdue = None
    if progress is not None and progress.rule == times.rule:  # a new expression has no past runs
        last = schedule.latest_run(progress)
        overdue = next(times.between(progress.done_until, now - ON_TIME_SECONDS), None)

    return ScheduleRow(
        schedule.name,
        schedule.topic.name,
        times.expression,
        times.zone.key,
        schedule.missed,
        tenant,
        is_started=progress is not None,
        last_due_at=_to_datetime(last),
        next_due_at=_to_datetime(next(times.after(now), None)),
        overdue_since=_to_datetime(overdue),
    )


def _to_datetime(seconds: int | None) -> datetime | None:
    return None if seconds is None else datetime.fromtimestamp(seconds, UTC)
