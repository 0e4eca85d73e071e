"""Keeps sent rows for a while, so that they can be sent again if a broker has lost data (O7).

When the broker has confirmed a message, its row moves into the table of sent rows.  A *replay* moves the row back with
its id and its position.  So sent rows are not in the way of the rows that wait, and cost nothing if they are not kept.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from typing import Any

from sqlalchemy import ColumnElement, Executable, Insert, Select, Table, delete, exists, func, insert, select, update
from sqlalchemy.dialects import postgresql, sqlite
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine

from reliamq.database import READING, full_name, now_seconds
from reliamq.outbox.positions import Removal, by_position, these
from reliamq.outbox.standstill import end_if_it_stands_still
from reliamq.outbox.table import OutboxTables, SentMessage, what_keeping_lacks
from reliamq.spi import ConfigurationError, KeptTopic, KeptWindow, OutboxRow
from reliamq.spi.arguments import check_time, need

__all__ = ["SentRows"]

Moment = datetime | timedelta
"""A point in time, or how long ago it was."""

MESSAGE = [column.name for column in SentMessage.__table__.columns if column.name != "sent_at"]


class SentRows:
    """Keeps the sent rows of one outbox, sends them again when asked, and removes rows that are older than `keep`."""

    def __init__(self, engine: AsyncEngine, tables: OutboxTables, keep: timedelta) -> None:
        self._engine, self._tables, self._keep = engine, tables, keep.total_seconds()
        self._reading = engine.execution_options(**{READING: True})
        self._checked = False
        self._last_replay = select(select(tables.replay.c.number).scalar_subquery(), now_seconds())

    async def check(self) -> None:
        """Raise ConfigurationError if the database lacks a table or a row that is needed to keep sent rows."""
        if self._checked:
            return
        async with self._reading.connect() as connection:
            if missing := await connection.run_sync(what_keeping_lacks, self._tables):
                raise ConfigurationError(
                    f"outbox.keep is set, but the database has no {' and no '.join(missing)}; start the application "
                    "once, which makes what is missing where it may, or let a migration make it from reliamq.metadata"
                )
        self._checked = True

    # --- confirms --------------------------------------------------------------------------------------------------

    async def last_replay(self, connection: AsyncConnection) -> tuple[int, bool]:
        """Return the number of the last replay, or 0, and whether that replay is more recent than `keep`."""
        number, now = (await connection.execute(self._last_replay)).one()
        return int(number or 0), bool(number) and number / 1000 > now - self._keep

    async def hold(self, connection: AsyncConnection) -> int:
        """Return the number of the last replay, and block further replays until the transaction ends."""
        # A replay before that end would miss the rows that the transaction is about to move to the sent rows
        return await _locked_number(connection, self._tables.replay, alone=False)

    async def take_over(self, connection: AsyncConnection, confirmed: Sequence[OutboxRow], number: int) -> None:
        """Move confirmed rows to the table of sent rows, except those that were claimed before the last replay.

        number: that of the last replay.
        """
        # A row that was claimed before the last replay stays and is sent again: the broker may have lost it since
        current = [one.position for one in confirmed if one.replays == number]
        for chosen in these(connection, self._tables.message, current):
            for statement in _move(connection, self._tables, chosen):
                await connection.execute(statement)

    # --- replays ---------------------------------------------------------------------------------------------------

    async def window(self, since: Moment, until: Moment | None, topic: str | None) -> KeptWindow:
        """See `reliamq.spi.OutboxStore.kept`."""
        await self.check()
        sent = self._tables.sent
        async with self._reading.connect() as connection:
            begin, end = await _moments(connection, since, until)
            oldest = await connection.scalar(select(func.min(sent.c.sent_at)))
            gone = await connection.scalar(select(now_seconds() - self._keep))
            of_topic = (sent.c.topic, func.count(), func.min(sent.c.sent_at), func.max(sent.c.sent_at))
            query = (
                select(*of_topic).where(*_within(sent, begin, end, topic)).group_by(sent.c.topic).order_by(sent.c.topic)
            )
            found = (await connection.execute(query)).all()
        topics = [KeptTopic(name, rows, _date(first), _date(last)) for name, rows, first, last in found]
        return KeptWindow(_date(begin), _date_or_none(end), _date(gone or 0.0), _date_or_none(oldest), topics)

    async def replay(self, since: Moment, until: Moment | None, topic: str | None) -> int:
        """See `reliamq.spi.OutboxStore.replay`."""
        await self.check()
        row, sent, replays = self._tables.message, self._tables.sent, self._tables.replay
        # One transaction, because a relay that saw only some rows of a key could send later ones first
        async with self._engine.begin() as connection:
            last = await _locked_number(connection, replays, alone=True)  # waits for relays that are settling rows
            await end_if_it_stands_still(connection)
            # The time in milliseconds, so that a restored database does not use a number twice
            now = float(await connection.scalar(select(now_seconds())) or 0.0)
            await connection.execute(update(replays).values(number=max(last + 1, int(now * 1000))))
            window = _within(sent, *await _moments(connection, since, until), topic)
            again = select(*_of(sent)).where(*window).order_by(sent.c.position)
            await connection.execute(_insert_new(connection, row, MESSAGE, again))
            # Another row may have the position, if the database began to count anew
            moved = exists().where(row.c.position == sent.c.position, row.c.message_id == sent.c.message_id)
            return int((await connection.execute(delete(sent).where(*window, moved))).rowcount)

    # --- looking after ---------------------------------------------------------------------------------------------

    async def clean(self, limit: int) -> int:
        """See `reliamq.spi.OutboxClaims.clean`."""
        await self.check()
        sent = self._tables.sent
        is_old = sent.c.sent_at <= now_seconds() - self._keep
        over = select(sent.c.position).where(is_old).order_by(sent.c.sent_at)
        async with self._reading.connect() as connection:
            positions = (await connection.scalars(over.limit(limit))).all()
        if not positions:  # then there is no need for a write lock
            return 0
        async with self._engine.begin() as connection:
            await end_if_it_stands_still(connection)
            # The age is compared again, because a row may have been sent again meanwhile
            removals = [Removal(sent).where(chosen, is_old) for chosen in these(connection, sent, positions)]
            removed = [await connection.execute(removal) for removal in removals]
        return sum(one.rowcount for one in removed)

    async def count(self, connection: AsyncConnection) -> tuple[int, datetime | None]:
        """Return how many sent rows are kept, and when the oldest of them was sent."""
        sent = self._tables.sent
        number, oldest = (
            await connection.execute(select(func.count(), func.min(sent.c.sent_at)).select_from(sent))
        ).one()
        return int(number), _date_or_none(oldest)


async def _locked_number(connection: AsyncConnection, replays: Table, *, alone: bool) -> int:
    """Return the number of the last replay, and block other replays until the transaction ends.

    Call this first in a transaction.  alone: True also blocks relays that move confirmed rows to the sent rows.
    """
    number = select(replays.c.number)
    if connection.dialect.name == "postgresql":
        # Locks on a table are granted in the order of the requests, so that busy relays cannot keep a replay waiting.
        # And this one is taken before the transaction sees any data
        mode = "EXCLUSIVE" if alone else "ROW SHARE"
        await connection.exec_driver_sql(f"LOCK TABLE {await connection.run_sync(full_name, replays)} IN {mode} MODE")
    else:
        number = number.with_for_update(read=not alone)
    return int(await connection.scalar(number) or 0)


def _move(connection: AsyncConnection, tables: OutboxTables, chosen: ColumnElement[bool]) -> list[Executable]:
    """Return the statements that move the chosen rows from the outbox to the table of sent rows."""
    row, sent, names = tables.message, tables.sent, [*MESSAGE, "sent_at"]
    if connection.dialect.name == "postgresql":  # there one statement costs half of what two do
        gone = delete(row).where(chosen).returning(*_of(row)).cte("gone")
        return [_insert_new(connection, sent, names, select(*gone.c, now_seconds()))]
    # Each row is locked, because another relay that was late may move the same row
    there = by_position(select(*_of(row), now_seconds()).where(chosen).with_for_update(), row)
    return [_insert_new(connection, sent, names, there), Removal(row).where(chosen)]


def _of(table: Table) -> list[Any]:
    return [table.c[name] for name in MESSAGE]


def _within(sent: Table, begin: float, end: float | None, topic: str | None) -> list[Any]:
    conditions: list[Any] = [sent.c.sent_at >= begin]
    if end is not None:
        conditions.append(sent.c.sent_at < end)
    if topic is not None:
        conditions.append(sent.c.topic == topic)
    return conditions


async def _moments(connection: AsyncConnection, since: Moment, until: Moment | None) -> tuple[float, float | None]:
    """Return both moments in seconds since 1970.  A timedelta means so long ago, by the database's clock (O8)."""
    now = float(await connection.scalar(select(now_seconds())) or 0.0)
    return _moment("since", since, now), None if until is None else _moment("until", until, now)


def _moment(what: str, moment: Moment, now: float) -> float:
    if isinstance(moment, datetime):
        need(moment.tzinfo is not None, what, "a datetime with a time zone", moment)
        return moment.timestamp()
    check_time(what, moment)
    return now - moment.total_seconds()


def _date(seconds: float) -> datetime:
    return datetime.fromtimestamp(seconds, UTC)


def _date_or_none(seconds: float | None) -> datetime | None:
    return None if seconds is None else _date(seconds)


def _insert_new(connection: AsyncConnection, into: Table, names: list[str], rows: Select[Any]) -> Insert:
    """Return a statement that copies `rows` into a table, except those that break one of its unique constraints."""
    # A program may have added an id again, and a standby database that lost commits may have given out a position
    # again.  One such row must not keep the other rows from being copied
    if connection.dialect.name == "postgresql":
        return postgresql.insert(into).from_select(names, rows).on_conflict_do_nothing()
    if connection.dialect.name == "sqlite":
        return sqlite.insert(into).from_select(names, rows).on_conflict_do_nothing()
    return insert(into).prefix_with("IGNORE").from_select(names, rows)
