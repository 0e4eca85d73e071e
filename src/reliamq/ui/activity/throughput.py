"""Counts the sent and handled messages in each interval of the last 15 minutes. Nothing is extrapolated."""

from __future__ import annotations

import math
import statistics
from collections import Counter
from collections.abc import Hashable, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime

from sqlalchemy import Executable, Integer, cast, func, literal_column, select

from reliamq.database import now_seconds
from reliamq.topics.groups import GroupKey
from reliamq.ui.activity.records import RecordTable

__all__ = ["WINDOW_SECONDS", "RowCounter", "Throughput"]

INTERVAL_SECONDS = 10
INTERVALS = 90
WINDOW_SECONDS = INTERVALS * INTERVAL_SECONDS
AVERAGED_INTERVALS = 6
RECOUNTED_INTERVALS = 12
"""An inbox row has the time at which its handler started, but is visible only after the commit."""

Counts = dict[int, Counter[GroupKey]]
"""The rows of each completely counted interval, by the interval's number since 1970."""


@dataclass(frozen=True, slots=True)
class Rate:
    """The messages per second in the ten seconds before a time. Null if they were not counted."""

    at: datetime
    per_second: float | None


@dataclass(frozen=True, slots=True)
class Throughput:
    """How many messages were sent or handled.

    Attributes:
        per_second: The average of the last minute. Null if it is unknown.
        rates: The last 15 minutes, oldest first.
        note: Why the figures are unknown or incomplete, and which setting would fix that.
    """

    per_second: float | None = None
    rates: list[Rate] = field(default_factory=list)
    note: str = ""


class RowCounter:
    """Remembers its counts, so that an update reads only the recent rows."""

    def __init__(self) -> None:
        self._counts: dict[Hashable, Counts] = {}
        self._ends: dict[Hashable, int] = {}

    async def update(self, table: RecordTable, limit: int) -> None:
        """Count up to `limit` of the newest rows. Older intervals keep their earlier counts, or stay unknown."""
        known = self._counts.get(table.identity, {})

        async with table.source.reading.connect() as connection:
            now = float((await connection.execute(select(now_seconds()))).scalar_one())
            end = int(now // INTERVAL_SECONDS)
            retained_since = now - min(table.retention, now)
            first = max(
                end - INTERVALS,
                math.ceil(retained_since / INTERVAL_SECONDS),
                max(known, default=0) - RECOUNTED_INTERVALS,
            )
            rows = (await connection.execute(_count_query(table, first, end, limit))).all()

        if sum(row.messages for row in rows) >= limit:
            first = int(min(row.slot for row in rows)) + 1  # the limit has cut that interval short

        counted: Counts = {interval: Counter() for interval in range(first, end)}
        for row in rows:
            if row.is_counted and int(row.slot) in counted:
                counted[int(row.slot)][row.topic, row.group_name] += row.messages

        earlier = {interval: counts for interval, counts in known.items() if end - INTERVALS <= interval < end}
        self._counts[table.identity] = earlier | counted
        self._ends[table.identity] = end

    def keep_only(self, tables: Sequence[RecordTable]) -> None:
        """Forget all other tables, such as those of a removed tenant."""
        for identity in self._counts.keys() - {table.identity for table in tables}:
            del self._counts[identity]
            del self._ends[identity]

    def throughput(self, tables: Sequence[RecordTable], keys: set[GroupKey], note: str = "") -> Throughput:
        """Return the total of these topics or groups in updated tables. There must be at least one table."""
        end = min(self._ends[table.identity] for table in tables)
        all_counts = [self._sum_by_interval(table, keys) for table in tables]

        rates = []
        for interval in range(end - INTERVALS, end):
            is_known = all(interval in counts for counts in all_counts)
            per_second = sum(counts[interval] for counts in all_counts) / INTERVAL_SECONDS if is_known else None
            rates.append(Rate(datetime.fromtimestamp((interval + 1) * INTERVAL_SECONDS, UTC), per_second))

        recent = [rate.per_second for rate in rates[-AVERAGED_INTERVALS:] if rate.per_second is not None]
        if not recent:
            return Throughput(note="The rows are too many to count, or expire too soon. Use the workers' metrics.")
        return Throughput(statistics.fmean(recent), rates, note)

    def _sum_by_interval(self, table: RecordTable, keys: set[GroupKey]) -> dict[int, int]:
        # Groups with different retention periods share a table, whose offset is right only for its own groups
        keys = keys if table.groups is None else keys & table.groups
        return {interval: sum(counts[key] for key in keys) for interval, counts in self._counts[table.identity].items()}


def _count_query(table: RecordTable, first: int, end: int, limit: int) -> Executable:
    rows = table.newest(first * INTERVAL_SECONDS, end * INTERVAL_SECONDS, limit)

    # A literal, because PostgreSQL cannot tell that two parameters in SELECT and GROUP BY are the same
    intervals = rows.c.at.op("/")(literal_column(str(INTERVAL_SECONDS)))
    is_sqlite = table.source.engine.dialect.name == "sqlite"
    slot = cast(intervals, Integer) if is_sqlite else func.floor(intervals)  # SQLite may lack floor()

    key = (rows.c.topic, rows.c.group_name, rows.c.is_counted)
    return select(*key, slot.label("slot"), func.count().label("messages")).group_by(*key, slot)
