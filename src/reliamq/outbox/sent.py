"""Retains sent rows for a while, so that they can be replayed if a broker loses data (O7).

When the broker confirms a message, its row moves to the table of sent rows. A *replay* moves the row back, with its
original id and position. Sent rows therefore do not slow down claims, and cost nothing unless retention is enabled.

Sent rows have their own table, because a `sent_at` column would require a migration from every user, let the index of
pending rows grow, and block an id for as long as its row is retained. A replay queues its rows in one transaction,
because a relay that saw only some of them could send later messages first.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import cache
from typing import Any

from sqlalchemy import ColumnElement, Executable, Insert, Select, Table, delete, exists, func, insert, select, update
from sqlalchemy.dialects import postgresql, sqlite
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine

from reliamq.database import READING, full_name, now_seconds
from reliamq.database.access import connect_without_transaction
from reliamq.database.autocommit import Executor
from reliamq.database.safeguards.planner import unindexed, use_indexes
from reliamq.database.transaction_settings import set_idle_timeout
from reliamq.outbox.positions import Removal, by_position, position_filters
from reliamq.outbox.table import OutboxTables, SentMessage, describe_missing_retention
from reliamq.spi import ConfigurationError, KeptTopic, KeptWindow, OutboxRow
from reliamq.spi.arguments import check_time, need

__all__ = ["Moment", "ReplayRequest", "SentRows", "move_on_postgresql", "to_unix_time"]

Moment = datetime | timedelta
"""A point in time, or how long ago it was by the clock of the outbox's database."""

MESSAGE = [column.name for column in SentMessage.__table__.columns if column.name != "sent_at"]
SENT = [*MESSAGE, "sent_at"]


@dataclass(frozen=True, slots=True)
class ReplayRequest:
    """The arguments of `SqlOutboxStore.replay`, with the range resolved to fixed times."""

    window: KeptWindow
    topic: str | None
    group: str | None
    allow_repeats: bool


class SentRows:
    """Retains the sent rows of one outbox, replays them on request, and deletes rows that are older than `keep`."""

    def __init__(self, engine: AsyncEngine, tables: OutboxTables, keep: timedelta) -> None:
        self._engine = engine
        self._tables = tables
        self._keep = keep.total_seconds()
        self._reading = engine.execution_options(**{READING: True})
        self._checked = False
        self.last_replay_query = _last_replay_query(tables)

    async def check(self) -> None:
        """Raise ConfigurationError if the database lacks a table or a row that retention needs."""
        if self._checked:
            return
        async with connect_without_transaction(self._engine) as connection:
            if missing := await connection.run_sync(describe_missing_retention, self._tables):
                raise ConfigurationError(
                    f"outbox.keep is set, but the database has no {' and no '.join(missing)}; start the application "
                    "once as a user who may create tables, or add the tables of reliamq.metadata with a migration"
                )
        self._checked = True

    # --- settlement ------------------------------------------------------------------------------------------------

    async def last_replay(self, connection: Executor, known: Sequence[Any]) -> tuple[int, bool]:
        """Return the number of the last replay, or 0, and whether that replay is more recent than `keep`.

        `known` is the row of `last_replay_query` if the caller has just read it, and otherwise empty.
        """
        found: Sequence[Any] = known or (await connection.execute(self.last_replay_query)).one()
        number, now = found
        return int(number or 0), bool(number) and number / 1000 > now - self._keep

    async def block_replays(self, connection: AsyncConnection) -> int:
        """Return the number of the last replay, and block further replays until the transaction ends."""
        # A replay during the transaction would miss the rows that it is about to move to the table of sent rows
        return await _lock_replays(connection, self._tables.replay, exclusive=False)

    async def retain(self, connection: AsyncConnection, confirmed: Sequence[OutboxRow], number: int) -> None:
        """Move confirmed rows to the table of sent rows, unless they were claimed before the last replay, `number`."""
        # A row that was claimed before the last replay stays and is sent again: the broker may have lost it since
        current = [row.position for row in confirmed if row.replays == number]
        for chosen in position_filters(connection, self._tables.message, current):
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
            cutoff = await connection.scalar(select(now_seconds() - self._keep))
            query = (
                select(sent.c.topic, func.count(), func.min(sent.c.sent_at), func.max(sent.c.sent_at))
                .where(*_within(sent, begin, end, topic))
                .group_by(sent.c.topic)
                .order_by(sent.c.topic)
            )
            found = (await connection.execute(query)).all()

        topics = [KeptTopic(name, rows, _date(first), _date(last)) for name, rows, first, last in found]
        return KeptWindow(_date(begin), _date_or_none(end), _date(cutoff or 0.0), _date_or_none(oldest), topics)

    async def replay(self, since: Moment, until: Moment | None, topic: str | None) -> int:
        """See `reliamq.spi.OutboxStore.replay`."""
        await self.check()
        outbox = self._tables.message
        sent = self._tables.sent
        replays = self._tables.replay

        # One transaction, because a relay that saw only some rows of a key could send them out of order
        async with self._engine.begin() as connection:
            last = await _lock_replays(connection, replays, exclusive=True)  # waits for relays that are settling rows
            await set_idle_timeout(connection)

            # The number is the time in milliseconds, so that a restored database does not reuse a number
            now = float(await connection.scalar(select(now_seconds())) or 0.0)
            await connection.execute(update(replays).values(number=max(last + 1, int(now * 1000))))

            window = _within(sent, *await _moments(connection, since, until), topic)
            replayed = select(*_message_columns(sent)).where(*window).order_by(sent.c.position)
            await connection.execute(_insert_new(connection.dialect.name, outbox, MESSAGE, replayed))

            # Another row may occupy the position if the sequence was restarted
            moved = exists().where(outbox.c.position == sent.c.position, outbox.c.message_id == sent.c.message_id)
            return int((await connection.execute(delete(sent).where(*window, moved))).rowcount)

    # --- maintenance -----------------------------------------------------------------------------------------------

    async def clean(self, limit: int) -> int:
        """See `reliamq.spi.OutboxClaims.clean`."""
        await self.check()
        sent = self._tables.sent
        is_old = sent.c.sent_at <= now_seconds() - self._keep
        expired = select(sent.c.position).where(is_old).order_by(sent.c.sent_at)
        async with self._reading.connect() as connection:
            await use_indexes(connection)
            positions = (await connection.scalars(expired.limit(limit))).all()
        return await self.delete_expired(positions)

    async def expired_before(self) -> float | None:
        """Return the Unix time before which rows are older than `keep`, or None if there is no such row."""
        sent_at = self._tables.sent.c.sent_at
        query = select(select(sent_at).order_by(sent_at).limit(1).scalar_subquery(), now_seconds() - self._keep)
        async with self._reading.connect() as connection:
            await use_indexes(connection)
            oldest, cutoff = (await connection.execute(query)).one()
        return None if oldest is None or oldest >= cutoff else float(cutoff)

    async def delete_expired(self, positions: Sequence[int]) -> int:
        """Delete those of the rows at `positions` that are older than `keep`, and return how many."""
        if not positions:  # avoids taking a write lock
            return 0

        sent = self._tables.sent
        is_old = unindexed(sent.c.sent_at) <= now_seconds() - self._keep
        async with self._engine.begin() as connection:
            await set_idle_timeout(connection)
            await use_indexes(connection)
            # Check the age again, because a row may have been replayed and sent in the meantime
            removals = [Removal(sent).where(chosen, is_old) for chosen in position_filters(connection, sent, positions)]
            results = [await connection.execute(removal) for removal in removals]
        return sum(result.rowcount for result in results)

    async def count(self, connection: AsyncConnection) -> tuple[int, datetime | None]:
        """Return how many sent rows are retained, and when the oldest was sent."""
        sent = self._tables.sent
        query = select(func.count(), func.min(sent.c.sent_at)).select_from(sent)
        number, oldest = (await connection.execute(query)).one()
        return int(number), _date_or_none(oldest)


@cache
def _last_replay_query(tables: OutboxTables) -> Select[Any]:
    columns = [select(tables.replay.c.number).scalar_subquery(), now_seconds()]
    return select(*columns)


async def _lock_replays(connection: AsyncConnection, replays: Table, *, exclusive: bool) -> int:
    """Return the number of the last replay, and block other replays until the transaction ends.

    Call this first in a transaction. An `exclusive` lock also blocks relays from moving rows to the table of sent rows.
    """
    number = select(replays.c.number)
    if connection.dialect.name == "postgresql":
        # Table locks are granted in request order, so busy relays cannot starve a replay. This lock is also taken
        # before the transaction's snapshot
        mode = "EXCLUSIVE" if exclusive else "ROW SHARE"
        await connection.exec_driver_sql(f"LOCK TABLE {await connection.run_sync(full_name, replays)} IN {mode} MODE")
    else:
        number = number.with_for_update(read=not exclusive)
    return int(await connection.scalar(number) or 0)


def _move(connection: AsyncConnection, tables: OutboxTables, chosen: ColumnElement[bool]) -> list[Executable]:
    """Return the statements that move the chosen rows from the outbox to the table of sent rows."""
    if connection.dialect.name == "postgresql":
        return [move_on_postgresql(tables, chosen)]

    outbox = tables.message
    # Lock each row, because a relay whose lease has expired may be moving the same row
    locked = by_position(select(*_message_columns(outbox), now_seconds()).where(chosen).with_for_update(), outbox)
    return [insert(tables.sent).from_select(SENT, locked), Removal(outbox).where(chosen)]


def move_on_postgresql(tables: OutboxTables, chosen: ColumnElement[bool]) -> Insert:
    """Return one statement that moves the chosen rows to the table of sent rows. It takes half the time of two."""
    outbox = tables.message
    deleted = delete(outbox).where(chosen).returning(*_message_columns(outbox)).cte("gone")
    return insert(tables.sent).from_select(SENT, select(*deleted.c, now_seconds()))


def _message_columns(table: Table) -> list[Any]:
    return [table.c[name] for name in MESSAGE]


def _within(sent: Table, begin: float, end: float | None, topic: str | None) -> list[Any]:
    conditions: list[Any] = [sent.c.sent_at >= begin]
    if end is not None:
        conditions.append(sent.c.sent_at < end)
    if topic is not None:
        conditions.append(sent.c.topic == topic)
    return conditions


async def _moments(connection: AsyncConnection, since: Moment, until: Moment | None) -> tuple[float, float | None]:
    """Return both moments as Unix times. A timedelta counts back from now, by the database clock (O8)."""
    now = float(await connection.scalar(select(now_seconds())) or 0.0)
    return to_unix_time("since", since, now), None if until is None else to_unix_time("until", until, now)


def to_unix_time(argument: str, moment: Moment, now: float) -> float:
    """Validate an argument and return it as Unix time. A timedelta counts back from `now`."""
    if isinstance(moment, datetime):
        need(moment.tzinfo is not None, argument, "a datetime with a time zone", moment)
        return moment.timestamp()
    check_time(argument, moment)
    return now - moment.total_seconds()


def _date(seconds: float) -> datetime:
    return datetime.fromtimestamp(seconds, UTC)


def _date_or_none(seconds: float | None) -> datetime | None:
    return None if seconds is None else _date(seconds)


def _insert_new(dialect: str, into: Table, names: list[str], rows: Select[Any]) -> Insert:
    """Return a statement that copies `rows` into a table, skipping rows that violate a unique constraint."""
    # The application may have reused an id. Such a row must not prevent the other rows from being copied
    if dialect == "postgresql":
        return postgresql.insert(into).from_select(names, rows).on_conflict_do_nothing()
    if dialect == "sqlite":
        return sqlite.insert(into).from_select(names, rows).on_conflict_do_nothing()
    return insert(into).prefix_with("IGNORE").from_select(names, rows)
