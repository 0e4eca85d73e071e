"""Moves delayed messages into the outbox when they are due by the database clock (O8, O9).

Delayed messages have their own table, where they block no key and are invisible to relays of older versions. A single
transaction inserts a row into the outbox and deletes it here, so a message is either moved exactly once or cancelled.

Moving never waits for the locks of application transactions, because that could deadlock them. It skips a row whose
key is locked or that is being cancelled, and also skips the subsequent rows with that key (O3).
"""

from __future__ import annotations

import logging
import time
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from sqlalchemy import ColumnElement, Executable, Insert, Row, Select, case, func, insert, literal, select
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine

from reliamq.database import MYSQL, has_table, now_seconds, permanent_errors
from reliamq.database.access import connect_without_transaction, read_committed
from reliamq.database.autocommit import reader_of
from reliamq.database.safeguards.planner import INDEX_SCAN_SETTINGS, unindexed
from reliamq.database.transaction_settings import set_local
from reliamq.outbox.claims.rows import COLUMNS, outbox_row
from reliamq.outbox.key_locks import lock_free_keys, lock_number
from reliamq.outbox.positions import Removal, by_position
from reliamq.outbox.target import target_for
from reliamq.outbox.wakeup import wake_relays
from reliamq.parts.paging import pages_of
from reliamq.settings import TableSettings
from reliamq.spi import ConfigurationError, Message, NotPermitted

__all__ = ["MESSAGE", "LaterRow", "LaterRows"]

logger = logging.getLogger("reliamq.outbox")
BATCH = 250
"""The maximum number of rows moved per transaction. Each takes up to two of PostgreSQL's 6,400 shared lock slots."""
POLL_SECONDS = 0.5
"""How often a relay polls for due rows."""
RETRY_SECONDS = 5.0
"""How often a relay polls while the table is missing or its queries fail."""
MESSAGE = COLUMNS[2:]
"""The columns of a message, without its position and its attempts."""
# With a lock timeout, because an INSERT waits for an open transaction that has added the same id to the outbox
_MOVE_SETTINGS = set_local(**INDEX_SCAN_SETTINGS, lock_timeout="500ms")


@dataclass(frozen=True, slots=True)
class LaterRow:
    """A delayed message. `due_at` and `created_at` are seconds since the Unix epoch, by the database clock."""

    position: int
    message: Message
    due_at: float
    created_at: float


class LaterRows:
    """Reads and moves the rows of delayed messages. A missing table counts as empty.

    Args:
        engine: The database.
        tables: The prefix and schema of the outbox.
        has_own_locks: Whether its key locks are separate even with the default `tables`, as its producers assume.
    """

    def __init__(self, engine: AsyncEngine, tables: TableSettings, *, has_own_locks: bool = False) -> None:
        engine = read_committed(engine)
        self._engine = engine
        self._open_reader = reader_of(engine)

        self._target = target_for(tables, has_own_locks)
        self._table = self._target.tables.later
        self._outbox = self._target.tables.message
        self._row = self._table.c

        self._next_poll = 0.0
        self._table_exists = False
        self._last_error = ""

    # --- reading ---------------------------------------------------------------------------------------------------

    async def waiting(self) -> Sequence[LaterRow]:
        """Return all rows, due or not, in the order in which they become due."""
        row = self._row
        query = select(row.due_at, row.created_at, row.position, *[row[name] for name in MESSAGE])
        return [
            LaterRow(position, outbox_row([position, 0, *message]).message, due_at, created_at)
            for due_at, created_at, position, *message in await self._read(query.order_by(row.due_at, row.position))
        ]

    async def count(self) -> int:
        """Return how many rows are not due yet."""
        found = await self._read(select(func.count()).where(self._row.due_at > now_seconds()))
        return int(found[0][0]) if found else 0

    async def overdue(self) -> tuple[int, float | None]:
        """Return how many rows are due but not yet moved, and the age of the oldest in seconds."""
        query = select(func.count(), now_seconds() - func.min(self._pending_since)).where(self._is_due)
        found = await self._read(query)
        return (found[0][0], found[0][1]) if found else (0, None)

    @cached_property
    def _is_due(self) -> ColumnElement[bool]:
        return self._row.due_at <= now_seconds()

    @cached_property
    def _pending_since(self) -> ColumnElement[float]:
        """The time from which a row's age is measured. A row may have been added after its due time."""
        row = self._row
        return case((row.due_at > row.created_at, row.due_at), else_=row.created_at)

    async def _read(self, query: Executable) -> Sequence[Any]:
        """Return the rows of a query, or no rows if the table is missing or the user lacks permission to read it."""
        async with connect_without_transaction(self._engine) as connection:
            try:
                with permanent_errors(self._engine.url):
                    self._table_exists = self._table_exists or await connection.run_sync(has_table, self._table)
                    return (await connection.execute(query)).all() if self._table_exists else ()
            except NotPermitted as error:  # the grants may predate the table, and the outbox must keep working
                self._table_exists = False
                self._warn(error)
                return ()

    def _warn(self, error: BaseException) -> None:
        summary = str(error).partition("\n")[0]
        if summary != self._last_error:
            logger.warning("cannot move delayed messages from %s, so they stay there: %s", self._table.name, summary)
        self._last_error = summary

    # --- moving ----------------------------------------------------------------------------------------------------

    async def move_due(self) -> None:
        """Move a batch of due rows if the poll interval has passed. Database errors are logged.

        If cancelled, either the whole batch is moved or none of it.
        """
        if time.monotonic() < self._next_poll:
            return

        self._next_poll = time.monotonic() + POLL_SECONDS  # keeps the relay's second task from polling concurrently
        try:
            delay = await self._poll()
        except (DBAPIError, ConfigurationError) as error:  # a failure here must not hold up the outbox
            self._table_exists = False
            delay = RETRY_SECONDS
            self._warn(error)
        self._next_poll = time.monotonic() + delay

    async def _poll(self) -> float:
        """Move a batch if a row is due, and return the seconds until the next poll."""
        found = await self._read_seconds_until_due()
        if not found:
            return RETRY_SECONDS

        seconds: float = POLL_SECONDS if found[0][0] is None else found[0][0]
        if seconds <= 0:
            seconds = 0 if await self._move(self._is_due) else POLL_SECONDS
        self._last_error = ""
        return min(seconds, POLL_SECONDS)

    async def _read_seconds_until_due(self) -> Sequence[Any]:
        if not self._table_exists:
            return await self._read(self._seconds_until_due)

        with permanent_errors(self._engine.url):
            async with self._open_reader() as reader:
                return (await reader.execute(self._seconds_until_due)).all()

    @property
    def next_due_query(self) -> Select[Any] | None:
        """The query for the seconds until the first row is due, or None unless the last poll could read the table."""
        return self._seconds_until_due if self._table_exists else None

    @cached_property
    def _seconds_until_due(self) -> Select[Any]:
        first = select(self._row.due_at).order_by(self._row.due_at).limit(1)  # min() may read every row
        return select(first.scalar_subquery() - now_seconds())

    async def release(self, rows: Sequence[LaterRow]) -> int:
        """Move these rows into the outbox, whether or not they are due, and return how many were moved.

        A row is skipped while a transaction has locked it or its key, or while the outbox has a message with its id.
        """
        positions = [row.position for row in sorted(rows, key=lambda row: (row.due_at, row.position))]
        moved = sum([await self._move(self._row.position.in_(batch)) for batch in pages_of(positions, BATCH)])
        wake_relays(self._target.tables.settings)
        return moved

    async def _move(self, wanted: ColumnElement[bool]) -> int:
        """Move the first batch of the `wanted` rows in one transaction, and return how many were moved."""
        async with self._engine.begin() as connection:
            if connection.dialect.name == "postgresql":
                await connection.execute(_MOVE_SETTINGS)
            candidates = (await connection.execute(self._select_batch(wanted))).all()

            # Lock the keys before the rows, so that two relays cannot split the rows of one key between them
            rows = await self._lock_rows(connection, await self._lock_keys(connection, candidates))
            if rows:
                chosen: ColumnElement[bool] = self._row.position.in_([row.position for row in rows])
                if connection.dialect.name == "postgresql":  # where positions also match the index of due times
                    chosen = self._by_id(rows)
                await connection.execute(self._copy_to_outbox(chosen))
                await connection.execute(Removal(self._table).where(chosen))
        return len(rows)

    def _select_batch(self, wanted: ColumnElement[bool]) -> Select[Any]:
        """Return a query for the next batch, excluding rows whose id is still pending in the outbox."""
        row = self._row
        pending = self._outbox.c
        duplicate = select(pending.position).where(pending.message_id == row.message_id, pending.topic == row.topic)
        is_unique = duplicate.scalar_subquery().is_(None)
        rows = select(row.position, row.message_id, row.topic, row.key).where(wanted, is_unique)
        return self._force_index(rows, "due").order_by(row.due_at, row.position).limit(BATCH)

    async def _lock_keys(self, connection: AsyncConnection, rows: Sequence[Row[Any]]) -> Sequence[Row[Any]]:
        """Lock the keys that are free, and return their rows together with the rows that have no key."""
        numbers = {row.position: lock_number(row.topic, row.key) for row in rows if row.key is not None}
        locked = await lock_free_keys(connection, self._target, set(numbers.values()))
        return [row for row in rows if row.key is None or numbers[row.position] in locked]

    async def _lock_rows(self, connection: AsyncConnection, rows: Sequence[Row[Any]]) -> Sequence[Row[Any]]:
        """Lock and return the free rows, stopping for each key at its first row that another transaction has locked."""
        # Use the id index, as a cancellation does. On MySQL, the two would deadlock if they used different indexes
        query = self._force_index(select(self._row.position).where(self._by_id(rows)), "id")
        locked = set(await connection.scalars(query.with_for_update(skip_locked=True))) if rows else set()

        blocked_keys = set[tuple[str, bytes]]()
        free = []
        for row in rows:
            if row.position in locked and (row.topic, row.key) not in blocked_keys:
                free.append(row)
            elif row.key is not None:
                blocked_keys.add((row.topic, row.key))
        return free

    def _by_id(self, rows: Sequence[Row[Any]]) -> ColumnElement[bool]:
        """Return a condition for these rows, which PostgreSQL can only find through the index of ids."""
        columns = self._row
        position = unindexed(columns.position) if self._engine.dialect.name == "postgresql" else columns.position
        return columns.message_id.in_([row.message_id for row in rows]) & position.in_([row.position for row in rows])

    def _force_index(self, query: Select[Any], index: str) -> Select[Any]:
        for dialect in MYSQL:
            query = query.with_hint(self._table, f"FORCE INDEX ({self._table.name}_{index})", dialect)
        return query

    def _copy_to_outbox(self, chosen: ColumnElement[bool]) -> Insert:
        row = self._row
        names = ("bucket", *MESSAGE)
        rows = select(*[row[name] for name in names], self._pending_since, literal(0), literal(0.0)).where(chosen)
        in_order = by_position(rows, self._table).order_by(unindexed(row.due_at), row.position)
        return insert(self._outbox).from_select([*names, "created_at", "attempts", "available_at"], in_order)
