"""Reads the sent rows of an outbox in pages, and the messages of selected rows."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import AsyncIterator, Mapping, Sequence
from datetime import datetime, timedelta
from operator import itemgetter
from typing import NamedTuple

from sqlalchemy import func, literal, null, or_, select

from reliamq.database import now_seconds
from reliamq.history.storage.sources import Source
from reliamq.history.tracking.decision import Sending
from reliamq.history.tracking.spool import Reference, split_by_size
from reliamq.history.tracking.tracker import PAGE, Kind
from reliamq.outbox.claims.rows import COLUMNS, outbox_row
from reliamq.outbox.sent import SentRows
from reliamq.outbox.table import outbox_tables
from reliamq.spi import Message
from reliamq.topics.tenant import id_of_tenant, of_tenant

__all__ = ["SentRow", "by_kind", "load_sent_messages", "read_outbox_state", "read_sent_rows", "sendings_of"]


class SentRow(NamedTuple):
    """The columns of a sent row. `time`, the message's own timestamp, is read only if the outbox was ever replayed."""

    position: int
    message_id: str
    topic: str
    type: str
    only_group: str | None
    sent_at: float
    time: str | None

    @property
    def reference(self) -> Reference:
        return self.position, self.message_id


async def read_outbox_state(source: Source) -> tuple[float, bool, float | None]:
    """Return the database's time, whether its outbox was ever replayed, and when its oldest kept row was sent."""
    tables = outbox_tables(source.tables)
    await SentRows(source.engine, tables, timedelta(0)).check()
    query = select(now_seconds(), tables.replay.c.number, select(func.min(tables.sent.c.sent_at)).scalar_subquery())

    async with source.reading.connect() as connection:
        now, last_replay, oldest = (await connection.execute(query)).one()
    return float(now), bool(last_replay), oldest


async def read_sent_rows(
    source: Source, start: float, end: float, *, with_creation_time: bool
) -> AsyncIterator[Sequence[SentRow]]:
    """Yield the rows that were sent in a range in pages, oldest first."""
    sent = outbox_tables(source.tables).sent.c
    columns = [sent[name] for name in SentRow._fields if name != "time"]
    query = select(*columns, sent.time if with_creation_time else null())

    # The end is not in the query. Without statistics, PostgreSQL would expect few rows, and sort all for each page
    query = query.order_by(sent.sent_at, sent.position).limit(PAGE)
    page = query.where(sent.sent_at >= start)

    while True:
        async with source.reading.connect() as connection:
            rows = list(map(SentRow._make, (await connection.execute(page)).all()))

        if not rows or rows[-1].sent_at >= end or len(rows) < PAGE:
            yield [row for row in rows if row.sent_at < end]
            return

        yield rows
        last = rows[-1]
        is_later = or_(sent.sent_at > last.sent_at, sent.position > last.position)
        page = query.where(sent.sent_at >= last.sent_at, is_later)


async def load_sent_messages(source: Source, references: Sequence[Reference]) -> AsyncIterator[Mapping[int, Message]]:
    """Yield the messages of the rows that still exist, by position, in ordered batches of a limited size."""
    sent = outbox_tables(source.tables).sent.c
    columns = [literal(0) if name == "attempts" else sent[name] for name in COLUMNS]
    ids = dict(references)

    query = select(sent.position, func.length(sent.body)).where(sent.position.in_(ids))
    async with source.reading.connect() as connection:
        sizes = (await connection.execute(query.order_by(sent.position))).all()

    for batch in split_by_size(sizes, itemgetter(1)):
        positions = [position for position, _ in batch]
        page = select(*columns).where(sent.position.in_(positions)).order_by(sent.position)
        async with source.reading.connect() as connection:
            rows = map(outbox_row, (await connection.execute(page)).all())

        yield {
            row.position: row.message if source.tenant is None else of_tenant(source.tenant, row.message)
            for row in rows
            if row.message.id == ids[row.position]  # a restored database may have reused the position
        }


def by_kind(rows: Sequence[SentRow], tenant: str | None) -> Mapping[Kind, Sequence[SentRow]]:
    """Divide rows into those that can be checked together."""
    found = defaultdict[tuple[str, str, str | None], list[SentRow]](list)
    for row in rows:
        found[row.topic, row.type, row.only_group].append(row)
    return {Kind(topic, type_, tenant, only_group, None): same for (topic, type_, only_group), same in found.items()}


def sendings_of(rows: Sequence[SentRow], tenant: str | None, offset: float) -> Sequence[Sending]:
    """Return when the rows were sent, in local time. `offset` is that of their database's clock."""
    sendings = []
    for row in rows:
        # A replay renews `sent_at`, but not the inbox row that the first delivery has left
        first_sent_at = None if row.time is None else datetime.fromisoformat(row.time).timestamp() - offset
        broker_id = row.message_id if tenant is None else id_of_tenant(tenant, row.message_id)
        sendings.append(Sending(broker_id, row.sent_at - offset, first_sent_at))
    return sendings
