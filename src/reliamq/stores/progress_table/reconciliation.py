"""Stores the progress, the result and the observations of continuous reconciliation."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import astuple, dataclass, field, replace
from typing import Any

from sqlalchemy import insert, select, update
from sqlalchemy.ext.asyncio import AsyncConnection

from reliamq.database import now_seconds
from reliamq.outbox.table import outbox_tables
from reliamq.parts.paging import pages_of
from reliamq.runtime.stored_json import decode_record, encode_record
from reliamq.stores.history_access import unless_missing, unless_unusable
from reliamq.stores.progress_table.access import ProgressTable

__all__ = ["ObservedGroup", "ObservedTopic", "ReconciliationRows", "StoredProgress", "StoredStatus"]

PROGRESS_ROW = "reconciliation/progress"
DETAILS_ROW = "reconciliation/details"
STATUS_ROW = "reconciliation/status"
TOPIC_PREFIX = "reconciliation/topic/"
TOPICS_PER_STATEMENT = 100


@dataclass(frozen=True, slots=True)
class StoredProgress[T]:
    """The progress of an outbox.

    Attributes:
        now: The database's time.
        checked_at: When the last round ended, or None.
        progress: The state after that round, or None.
    """

    now: float
    checked_at: float | None = None
    progress: T | None = None


@dataclass(frozen=True, slots=True)
class StoredStatus:
    """The result of a round; see `reliamq.history.ReconciliationStatus`. Version 0.2 writes the first three fields."""

    verified_until: float | None
    missing: int
    unknown: int
    is_complete: bool
    topics: Sequence[str]
    unchecked: Sequence[Mapping[str, Any]]
    diverged: int = 0
    affected: Sequence[Mapping[str, Any]] = field(default_factory=list)


@dataclass(slots=True)
class ObservedGroup:
    """The observations of one group. The keys are message types, and None for the group itself.

    Attributes:
        seen_at: When each was last seen in the records of its service.
        added_at: When each was added, if an earlier round had seen that it did not exist.
        received_since: When the oldest message was sent that a handler got although it was added later.
    """

    seen_at: dict[str | None, float] = field(default_factory=dict)
    added_at: dict[str | None, float] = field(default_factory=dict)
    received_since: dict[str | None, float] = field(default_factory=dict)


@dataclass(slots=True)
class ObservedTopic:
    """The observations of one topic.

    Attributes:
        listed_at: When the broker last gave a complete list of its groups, or None.
        sent_at: When its newest checked message was sent, or None.
        groups: Its groups by name.
    """

    listed_at: float | None = None
    sent_at: float | None = None
    groups: dict[str, ObservedGroup] = field(default_factory=dict)


class ReconciliationRows(ProgressTable):
    """The state of continuous reconciliation next to one outbox."""

    async def read_progress[T](self, parse: Callable[[str, str | None], T | None]) -> StoredProgress[T]:
        """Return the progress with its details, whose formats belong to the caller. Raises RestoreInProgress."""
        table = self._tables.progress
        query = select(table).where(table.c.name.in_([PROGRESS_ROW, DETAILS_ROW]))
        async with self._reading(table) as connection:
            rows = {row.name: row for row in await connection.execute(query)}
            now = float(await connection.scalar(select(now_seconds())) or 0.0)

        if (row := rows.get(PROGRESS_ROW)) is None:
            return StoredProgress(now)

        details = rows[DETAILS_ROW].state if DETAILS_ROW in rows else None
        return StoredProgress(now, row.checked_at, parse(row.state, details))

    async def read_status(self) -> tuple[float, StoredStatus] | None:
        """Return the time of the last complete round and the latest result, or None without one or the table."""
        with unless_missing(self._tables.progress):
            async with self._reading() as connection:
                if (row := await self._get(connection, STATUS_ROW)) is not None:
                    return row.checked_at, _decode_status(row.state)
        return None

    async def read_observations(self) -> Mapping[str, ObservedTopic]:
        """Return the observations by topic. Without the table or a permission, there are none."""
        with unless_unusable():
            async with self._reading() as connection:
                states = await self._states(connection, TOPIC_PREFIX)
            return {name.removeprefix(TOPIC_PREFIX): _decode_topic(state) for name, state in states.items()}
        return {}

    async def write(
        self,
        progress: str,
        details: str,
        status: StoredStatus | None,
        topics: Mapping[str, ObservedTopic],
        *,
        checked_at: float | None,
    ) -> None:
        """Store a round, unless its sent rows are being restored. None keeps the last status, or its time."""

        async def put_all(connection: AsyncConnection) -> None:
            await self._put_many(connection, {PROGRESS_ROW: progress, DETAILS_ROW: details})
            if status is not None:
                await self._put_status(connection, encode_record(status), checked_at)

            states = [(TOPIC_PREFIX + name, _encode_topic(topic)) for name, topic in topics.items()]
            for page in pages_of(states, TOPICS_PER_STATEMENT):
                await self._put_many(connection, dict(page))

        await self._write(put_all, outbox_tables(self._settings).sent)

    async def _put_status(self, connection: AsyncConnection, state: str, checked_at: float | None) -> None:
        table = self._tables.progress
        values = {"state": state} if checked_at is None else {"state": state, "checked_at": checked_at}
        if not (await connection.execute(update(table).filter_by(name=STATUS_ROW).values(values))).rowcount:
            await connection.execute(insert(table).values({"name": STATUS_ROW, "checked_at": now_seconds(), **values}))


def _decode_status(text: str) -> StoredStatus:
    state = json.loads(text)
    if state["unknown"] and "is_complete" not in state:  # version 0.2 counts unknown messages as verified
        state["verified_until"] = None
    return decode_record(StoredStatus, {"is_complete": False, "topics": (), "unchecked": (), **state})


def _encode_topic(topic: ObservedTopic) -> str:
    return encode_record(_with_group_key(topic, ""))


def _decode_topic(text: str) -> ObservedTopic:
    return _with_group_key(decode_record(ObservedTopic, text), None)


def _with_group_key(topic: ObservedTopic, group_key: str | None) -> ObservedTopic:
    """Replace the key for the group itself, which is None in an `ObservedGroup`, and empty in its JSON."""
    groups = {
        name: ObservedGroup(*({key or group_key: at for key, at in times.items()} for times in astuple(group)))
        for name, group in topic.groups.items()
    }
    return replace(topic, groups=groups)
