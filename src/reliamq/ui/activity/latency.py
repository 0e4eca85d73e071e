"""Measures the time from the creation of a message to its handling, for a group's most recent messages."""

from __future__ import annotations

import json
import math
import statistics
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from datetime import datetime

from sqlalchemy import select

from reliamq.database import now_seconds
from reliamq.history.storage.indexes import missing_indexes
from reliamq.outbox.due import WAS_DUE_HEADER
from reliamq.outbox.table import outbox_tables
from reliamq.topics.groups import GroupKey
from reliamq.ui.activity.records import ActivityTables, RecordTable
from reliamq.ui.activity.throughput import WINDOW_SECONDS

__all__ = ["Latency", "measure_latency"]

MAX_SAMPLES = 200
NO_MESSAGES = "No handled message was found in the last 15 minutes."
NO_SENT_ROWS = (
    "The handled messages have no kept outbox rows. Set outbox.keep in the publishing service, and name its database "
    "in the setting services if it is another one."
)
NO_INDEX = "The table of sent rows has no index on the message id. Add the indexes of message history."


@dataclass(frozen=True, slots=True)
class Latency:
    """The time from the creation of a message, or from its due time, to its handling. It includes retries.

    Attributes:
        samples: How many of the 200 most recently handled messages were measured.
        note: Why there are no samples, and which setting would fix that.
    """

    samples: int = 0
    median_seconds: float | None = None
    p95_seconds: float | None = None
    note: str = ""


async def measure_latency(records: ActivityTables, group: GroupKey, limit: int) -> Latency:
    """Return the latency of a group, from up to `limit` of the newest rows of each of its tables."""
    handled: dict[str, float] = {}
    for table in records.handled_by(group):
        async with records.reading(table.source):
            handled |= await _recently_handled(table, group, limit)

    newest = sorted(handled, key=handled.__getitem__)[-MAX_SAMPLES:]
    if not newest:
        return Latency(note=NO_MESSAGES)

    note = NO_SENT_ROWS
    seconds: dict[str, float] = {}
    for table in records.sent():
        async with records.reading(table.source):
            started = await _start_times(table, group[0], newest)
            if started is None:
                note = NO_INDEX
            else:
                # The two times come from different clocks
                seconds |= {message_id: max(0, handled[message_id] - at) for message_id, at in started.items()}

    if not seconds:
        return Latency(note=note)

    ordered = sorted(seconds.values())
    return Latency(len(ordered), statistics.median(ordered), ordered[math.ceil(0.95 * len(ordered)) - 1])


async def _recently_handled(table: RecordTable, group: GroupKey, limit: int) -> Mapping[str, float]:
    """Return the times at which the group handled its last messages, by their ids on the broker."""
    async with table.source.reading.connect() as connection:
        now = float((await connection.execute(select(now_seconds()))).scalar_one())
        rows = table.newest(now - WINDOW_SECONDS, now, limit, table.table.c.message_id)
        of_group = (rows.c.topic == group[0], rows.c.group_name == group[1], rows.c.is_counted == 1)
        query = select(rows.c.message_id, rows.c.at).where(*of_group).order_by(rows.c.at.desc()).limit(MAX_SAMPLES)
        return {row.message_id: row.at for row in await connection.execute(query)}


async def _start_times(sent: RecordTable, topic: str, ids: Collection[str]) -> Mapping[str, float] | None:
    """Return when the messages of an outbox were created or due, by their ids on the broker. None without indexes."""
    source = sent.source
    prefix = "" if source.tenant is None else f"{source.tenant}/"
    outbox_ids = [message_id.removeprefix(prefix) for message_id in ids if message_id.startswith(prefix)]
    if not outbox_ids:
        return {}

    row = sent.table.c
    query = select(row.message_id, row.time, row.headers).where(row.message_id.in_(outbox_ids), row.topic == topic)
    async with source.reading.connect() as connection:
        if await connection.run_sync(missing_indexes, outbox_tables(source.tables), sent.table):
            return None
        rows = (await connection.execute(query.order_by(row.position))).all()
    return {prefix + message_id: _start_time(time, headers) for message_id, time, headers in rows}


def _start_time(created: str, headers: str | None) -> float:
    due_at = json.loads(headers or "{}").get(WAS_DUE_HEADER, 0)
    return max(datetime.fromisoformat(created).timestamp(), float(due_at))
