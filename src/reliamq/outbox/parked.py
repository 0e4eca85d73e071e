"""Reads and changes parked rows. The database selects them, so that a change does not load them into memory."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import Any

from sqlalchemy import (
    ColumnElement,
    Delete,
    Select,
    Table,
    Update,
    case,
    delete,
    func,
    null,
    select,
    type_coerce,
    update,
)
from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.database import READING
from reliamq.database.access import read_committed
from reliamq.database.transaction_settings import set_idle_timeout
from reliamq.outbox.claims.rows import COLUMNS, outbox_row
from reliamq.outbox.positions import CHUNK
from reliamq.outbox.table import outbox_tables
from reliamq.parts.paging import pages_of
from reliamq.settings import TableSettings
from reliamq.spi import ParkedRow
from reliamq.spi.arguments import need
from reliamq.topics.bodies import OmittedBody

__all__ = ["ParkedRows", "Selection"]

MAX_LISTED_BODY_BYTES = 256 * 1024
BODY_INDEX = COLUMNS.index("body")


@dataclass(frozen=True, slots=True)
class Selection:
    """A summary of parked rows.

    Attributes:
        counts: The number of rows of each topic.
        missing: The requested message ids that have no parked row.
        latest: When the last of the rows was parked, in seconds since the Unix epoch by the database clock.
    """

    counts: Counter[str]
    missing: Sequence[str]
    latest: float


class ParkedRows:
    """The parked rows of an outbox. In all methods, None selects every id or topic."""

    def __init__(self, engine: AsyncEngine, tables: TableSettings) -> None:
        engine = read_committed(engine)
        self._engine = engine
        self._reading = engine.execution_options(**{READING: True})
        self._table: Table = outbox_tables(tables).message

    async def load(self, message_id: str) -> Sequence[ParkedRow]:
        """Return the rows of all topics that have this id, oldest first."""
        row = self._table.c
        (condition,) = self._conditions([message_id])
        return await self._read(self._select(row.body).where(condition))

    async def oldest(self, limit: int, *, large_topics: Collection[str] = ()) -> Sequence[ParkedRow]:
        """Return the oldest rows for a list.

        Args:
            limit: The maximum number of rows.
            large_topics: The topics whose bodies may exceed the broker's limit. Each large one is an `OmittedBody`,
                because a few hundred of them would exhaust the memory.
        """
        row = self._table.c
        is_large = row.topic.in_(large_topics) & (func.length(row.body) > MAX_LISTED_BODY_BYTES)
        body = type_coerce(case((is_large, null()), else_=row.body), row.body.type)

        (condition,) = self._conditions(None)
        return await self._read(self._select(body).where(condition).limit(limit))

    def _select(self, body: ColumnElement[Any]) -> Select[Any]:
        row = self._table.c
        columns = [body if name == "body" else row[name] for name in COLUMNS]
        return select(row.error, row.parked_at, *columns).order_by(row.position)

    async def _read(self, query: Select[Any]) -> Sequence[ParkedRow]:
        async with self._reading.connect() as connection:
            found: Sequence[Any] = (await connection.execute(query)).all()
        return [_parked_row(error, parked_at, values) for error, parked_at, *values in found]

    async def summarize(self, message_ids: Sequence[str] | None) -> Selection:
        """Count the rows with these ids."""
        row = self._table.c
        groups = [row.topic] if message_ids is None else [row.topic, row.message_id]
        query = select(func.count(), func.max(row.parked_at), *groups).group_by(*groups)

        counts = Counter[str]()
        found = set[str]()
        latest = 0.0
        async with self._reading.connect() as connection:
            for condition in self._conditions(message_ids):
                for count, parked_at, topic, *ids in await connection.execute(query.where(condition)):
                    counts[topic] += count
                    found.update(ids)
                    latest = max(latest, parked_at)

        return Selection(counts, [message_id for message_id in message_ids or () if message_id not in found], latest)

    async def requeue(self, message_ids: Sequence[str] | None, topics: Collection[str] | None) -> int:
        """Make the rows with these ids and topics pending again, and return how many."""
        unpark = update(self._table).values(parked_at=None, attempts=0, available_at=0.0)
        return await self._change(unpark, message_ids, topics)

    async def purge(
        self, message_ids: Sequence[str] | None, topics: Collection[str] | None, until: float | None = None
    ) -> int:
        """Delete the rows with these ids and topics, unless they were parked after `until`, and return how many."""
        deletion = delete(self._table)
        if until is not None:
            deletion = deletion.where(self._table.c.parked_at <= until)
        return await self._change(deletion, message_ids, topics)

    async def _change(
        self, change: Update | Delete, message_ids: Sequence[str] | None, topics: Collection[str] | None
    ) -> int:
        if topics is not None:
            change = change.where(self._table.c.topic.in_(topics))

        changed = 0
        async with self._engine.begin() as connection:
            await set_idle_timeout(connection)
            for condition in self._conditions(message_ids):
                changed += (await connection.execute(change.where(condition))).rowcount
        return changed

    def _conditions(self, message_ids: Sequence[str] | None) -> Iterator[ColumnElement[bool]]:
        is_parked = self._table.c.parked_at.is_not(None)
        if message_ids is None:
            yield is_parked
            return

        need(not isinstance(message_ids, str), "message_ids", "a list of ids, or None for all", message_ids)
        for page in pages_of(list(dict.fromkeys(message_ids)), CHUNK):
            yield is_parked & self._table.c.message_id.in_(page)


def _parked_row(error: str | None, parked_at: float, values: list[Any]) -> ParkedRow:
    is_omitted = values[BODY_INDEX] is None
    if is_omitted:
        values[BODY_INDEX] = b""

    row = outbox_row(values)
    if is_omitted:
        row = replace(row, message=replace(row.message, body=OmittedBody()))
    return ParkedRow(row, error or "", datetime.fromtimestamp(parked_at, UTC))
