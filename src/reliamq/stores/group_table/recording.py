"""Decides which process writes the rows of a group, and what they then say."""

from __future__ import annotations

import time
from collections.abc import Collection, Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Any

from sqlalchemy import Row, Table, insert, select, update
from sqlalchemy.ext.asyncio import AsyncConnection

from reliamq.database import now_seconds
from reliamq.stores.group_table.rows import DISCOVERED_SECONDS, FORMER_WINDOW, REFRESH_SECONDS, RETIREMENT, WHOLE_GROUP
from reliamq.stores.history_tables import Evidence
from reliamq.topics.groups import GroupKey

__all__ = ["DeclaredGroup", "Description", "GroupDescription", "discovered_group", "find_outdated", "write_outdated"]

REFRESH_AFTER_SECONDS = REFRESH_SECONDS / 2
ABANDONED_AFTER_SECONDS = 86_400.0
"""A group whose workers have been gone for this long has moved, if the application now only declares it."""

StoredRows = Mapping[str, Row[Any]]  # by message type


@dataclass(frozen=True, slots=True)
class Description:
    """The columns of a row that come from the application."""

    evidence: str
    evidence_seconds: float
    history_seconds: float


@dataclass(frozen=True, slots=True)
class GroupDescription:
    """A group as the application declares it.

    Attributes:
        handlers: Its handlers by published type. It has none if another service runs it.
        event_seconds: How long the records of drops and replays are retained.
        history_seconds: How long the other events are.
    """

    handlers: Mapping[str, Description]
    event_seconds: float
    history_seconds: float


DISCOVERED = GroupDescription({}, DISCOVERED_SECONDS, 0.0)


@dataclass(frozen=True, slots=True)
class DeclaredGroup:
    """A group that this process has declared or seen on its broker.

    Attributes:
        key: The topic and the group.
        description: What the application declares.
        declared_at: When the declaration finished, on the monotonic clock.
        is_running: Whether this process runs its handlers.
    """

    key: GroupKey
    description: GroupDescription
    declared_at: float
    is_running: bool


def discovered_group(topic: str, name: str) -> DeclaredGroup:
    """Describe a group that the broker has just listed. It is recorded only if it has no rows yet."""
    return DeclaredGroup((topic, name), DISCOVERED, time.monotonic(), is_running=False)


async def find_outdated(
    connection: AsyncConnection, table: Table, groups: Sequence[DeclaredGroup]
) -> Sequence[DeclaredGroup]:
    """Return the groups whose rows this process should write."""
    stored = await _read(connection, table, {group.key[0] for group in groups}, lock=False)
    return [group for group in groups if _is_outdated(group, stored.get(group.key, {}))]


async def _read(
    connection: AsyncConnection, table: Table, topics: Collection[str], *, lock: bool
) -> Mapping[GroupKey, StoredRows]:
    query = select(table, now_seconds().label("now")).where(table.c.topic.in_(topics))
    if lock:
        query = query.order_by(*table.primary_key).with_for_update(of=table)

    stored: dict[GroupKey, dict[str, Row[Any]]] = {}
    for row in await connection.execute(query):
        stored.setdefault((row.topic, row.group_name), {})[row.message_type] = row
    return stored


def _is_outdated(group: DeclaredGroup, stored: StoredRows) -> bool:
    """Return whether this process should write the rows of a group."""
    if (retirement := stored.get(RETIREMENT)) is not None:
        is_older_than_retirement = time.monotonic() - group.declared_at > retirement.now - retirement.last_seen_at
        if is_older_than_retirement and not group.is_running:
            return False

    if (whole := stored.get(WHOLE_GROUP)) is None:
        return True
    if group.description is DISCOVERED:
        return False

    age: float = abs(whole.now - whole.last_seen_at)  # the clock may have stepped back
    is_stored_elsewhere = whole.evidence == Evidence.ELSEWHERE

    if not group.description.handlers:
        return age > (REFRESH_AFTER_SECONDS if is_stored_elsewhere else ABANDONED_AFTER_SECONDS)
    if not group.is_running:  # a web server or a command may have other code than the workers, which decide
        return bool(is_stored_elsewhere)

    current = {name: _description_of(row) for name, row in stored.items() if row.last_seen_at >= whole.last_seen_at}
    return bool(age > REFRESH_AFTER_SECONDS or current != _rows_of(group.description))


def _rows_of(group: GroupDescription) -> Mapping[str, Description]:
    evidence = Evidence.NONE if group.handlers else Evidence.ELSEWHERE
    return {WHOLE_GROUP: Description(evidence, group.event_seconds, group.history_seconds), **group.handlers}


def _description_of(row: Row[Any]) -> Description:
    return Description(row.evidence, row.evidence_seconds, row.history_seconds)


async def write_outdated(connection: AsyncConnection, table: Table, groups: Sequence[DeclaredGroup]) -> None:
    """Lock the rows of the groups, and write those that are still outdated."""
    stored = await _read(connection, table, {group.key[0] for group in groups}, lock=True)

    # Taken before the database's clock, so that a time that is derived from both is never too early
    started = time.monotonic()
    now = float(await connection.scalar(select(now_seconds())) or 0.0)

    for group in sorted(groups, key=lambda group: group.key):
        rows = stored.get(group.key, {})
        if _is_outdated(group, rows):
            await _write_group(connection, table, group, rows, now, now - (started - group.declared_at))


async def _write_group(
    connection: AsyncConnection, table: Table, group: DeclaredGroup, stored: StoredRows, now: float, declared_at: float
) -> None:
    topic, name = group.key
    if whole := stored.get(WHOLE_GROUP):
        now = max(now, whole.last_seen_at + 0.001)  # a row that is left out must become older than the group's

    rows = _rows_of(group.description)
    for message_type, description in rows.items():
        key = {"topic": topic, "group_name": name, "message_type": message_type}
        values = {**asdict(description), "evidence": str(description.evidence), "last_seen_at": now}

        if (row := stored.get(message_type)) is None:
            await connection.execute(insert(table).values(**key, **values, first_seen_at=declared_at))
        else:
            was_removed = whole is not None and row.last_seen_at < whole.last_seen_at
            changed_at = now if was_removed else _changed_at(row, description, now)
            await connection.execute(update(table).filter_by(**key).values(**values, changed_at=changed_at))

    for seconds in _raised_windows(rows, stored):
        key = {"topic": topic, "group_name": name, "message_type": f"{FORMER_WINDOW}{seconds}"}
        ended_at = now - 0.001  # older than the group's row, so that it never counts as a current handler

        if key["message_type"] in stored:
            await connection.execute(update(table).filter_by(**key).values(last_seen_at=ended_at))
        else:
            values = asdict(Description(Evidence.NONE.value, seconds, 0.0))
            await connection.execute(insert(table).values(**key, **values, first_seen_at=now, last_seen_at=ended_at))


def _raised_windows(rows: Mapping[str, Description], stored: StoredRows) -> Collection[float]:
    """Return the stored retention periods that this process replaces with longer ones."""
    return {
        float(row.evidence_seconds)
        for message_type, row in stored.items()
        if message_type in rows and 0 < row.evidence_seconds < rows[message_type].evidence_seconds
    }


def _changed_at(row: Row[Any], description: Description, now: float) -> float | None:
    """Return the value of `changed_at` after a row gets this description."""
    previous: float | None = row.changed_at
    if row.evidence != description.evidence:
        return now
    if not row.evidence_seconds:  # version 0.2 records no window for leases in Redis, so an upgrade only adds it
        return previous
    if row.evidence_seconds < description.evidence_seconds:  # older evidence has expired under the shorter window
        return max(previous or 0.0, now - float(row.evidence_seconds))
    return previous
