"""Moves the messages that wait for later into the outbox when they are due, by the database's clock (O8, O9).

They wait in a table of their own, where they hold up no key, and where relays of older versions do not see them.  One
transaction inserts a row into the outbox and deletes it here, so a message is either moved once or cancelled.

Moving does not wait for the locks of users' transactions, because that could deadlock them.  It passes over a row
whose key is locked, or that is being cancelled, and over the later rows of that key too (O3).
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

from reliamq.database import MYSQL, READING, has_table, lasting_faults, now_seconds
from reliamq.outbox.claims.plans import NO_OTHER_PLANS
from reliamq.outbox.claims.rows import COLUMNS, outbox_row
from reliamq.outbox.key_locks import lock_free_keys, lock_number
from reliamq.outbox.positions import Removal, by_position
from reliamq.outbox.standstill import settings_of
from reliamq.outbox.target import target_for
from reliamq.outbox.wakeup import wake_relays
from reliamq.settings import TableSettings
from reliamq.spi import ConfigurationError, Message, NotPermitted

__all__ = ["MESSAGE", "LaterRow", "LaterRows"]

logger = logging.getLogger("reliamq.outbox")
BATCH = 250
"""The most rows that one transaction moves.  Each takes up to two of the 6,400 locks in PostgreSQL's pool."""
LOOK_SECONDS, AGAIN_SECONDS = 0.5, 5.0
"""How often a relay looks for new rows, and how often for a table that is missing or has failed."""
MESSAGE = COLUMNS[2:]
"""The columns of a message, without its position and its attempts."""
# An INSERT waits for an open transaction that has added the same id to the outbox
_FOR_MOVING = settings_of(**NO_OTHER_PLANS, lock_timeout="500ms")


@dataclass(frozen=True, slots=True)
class LaterRow:
    """A message that waits for later.  due_at, created_at: in seconds since 1970 by the database's clock."""

    position: int
    message: Message
    due_at: float
    created_at: float


class LaterRows:
    """Reads and moves the rows that wait for later.  A database without their table has none.

    has_tenants: whether the outbox is a tenant's, whose keys have other locks.
    """

    def __init__(self, engine: AsyncEngine, tables: TableSettings, *, has_tenants: bool = False) -> None:
        if engine.dialect.name != "sqlite":
            engine = engine.execution_options(isolation_level="READ COMMITTED")
        self._engine, self._reading = engine, engine.execution_options(**{READING: True})
        self._target = target_for(tables.prefix, tables.schema, has_tenants)
        self._table, self._outbox = self._target.tables.later, self._target.tables.message
        self._row = self._table.c
        self._look_at, self._is_there, self._fault = 0.0, False, ""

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
        """Return how many rows are due but not moved, and for how many seconds the oldest of them has been."""
        query = select(func.count(), now_seconds() - func.min(self._waits_since)).where(self._is_due)
        found = await self._read(query)
        return (found[0][0], found[0][1]) if found else (0, None)

    @cached_property
    def _is_due(self) -> ColumnElement[bool]:
        return self._row.due_at <= now_seconds()

    @cached_property
    def _waits_since(self) -> ColumnElement[float]:
        """The moment from which the age of a row counts.  A row may have been added after its time."""
        row = self._row
        return case((row.due_at > row.created_at, row.due_at), else_=row.created_at)

    async def _read(self, query: Executable) -> Sequence[Any]:
        """Return the rows of a query; none if the table is missing, or if this user has no right to it."""
        async with self._reading.connect() as connection:
            try:
                with lasting_faults(self._engine.url):
                    self._is_there = self._is_there or await connection.run_sync(has_table, self._table)
                    return (await connection.execute(query)).all() if self._is_there else ()
            except NotPermitted as error:  # the rights may be older than the table, and the outbox must work as before
                self._is_there = False
                self._warn(error)
                return ()

    def _warn(self, error: BaseException) -> None:
        if (fault := str(error).partition("\n")[0]) != self._fault:
            logger.warning("if messages wait for later in %s, they stay there for now: %s", self._table.name, fault)
        self._fault = fault

    # --- moving ----------------------------------------------------------------------------------------------------

    async def move_due(self) -> None:
        """Move a batch of due rows, if it is time to look for some.  An error of the database is logged.

        Cancelled: all rows of the batch are moved, or none.
        """
        if time.monotonic() < self._look_at:
            return
        self._look_at = time.monotonic() + LOOK_SECONDS  # a relay claims in two tasks
        try:
            pause = await self._look()
        except (DBAPIError, ConfigurationError) as error:  # the rows in the outbox must not wait for these
            self._is_there, pause = False, AGAIN_SECONDS
            self._warn(error)
        self._look_at = time.monotonic() + pause

    async def _look(self) -> float:
        """Move a batch if a row is due, and return the seconds until the next look."""
        found = await self._read(self._seconds_to_the_first)
        if not found:
            return AGAIN_SECONDS
        seconds: float = LOOK_SECONDS if found[0][0] is None else found[0][0]
        if seconds <= 0:
            seconds = 0 if await self._move(self._is_due) else LOOK_SECONDS
        self._fault = ""
        return min(seconds, LOOK_SECONDS)

    @cached_property
    def _seconds_to_the_first(self) -> Select[Any]:
        return select(func.min(self._row.due_at) - now_seconds())

    async def release(self, rows: Sequence[LaterRow]) -> int:
        """Move these rows into the outbox, whatever the clock says, and return how many were moved.

        A row stays while a transaction has locked it or its key, or while the outbox has a message with its id.
        """
        positions = [one.position for one in sorted(rows, key=lambda one: (one.due_at, one.position))]
        batches = [positions[start : start + BATCH] for start in range(0, len(positions), BATCH)]
        moved = sum([await self._move(self._row.position.in_(batch)) for batch in batches])
        wake_relays(self._target.tables.settings)
        return moved

    async def _move(self, wanted: ColumnElement[bool]) -> int:
        """Move the first batch of the `wanted` rows in one transaction, and return how many were moved."""
        async with self._engine.begin() as connection:
            if connection.dialect.name == "postgresql":
                await connection.execute(_FOR_MOVING)
            first = (await connection.execute(self._first(wanted))).all()
            # The keys come before the rows, so that two relays cannot divide the rows of one key
            rows = await self._lock_rows(connection, await self._lock_keys(connection, first))
            if rows:
                chosen = self._row.position.in_([one.position for one in rows])
                await connection.execute(self._copying(chosen))
                await connection.execute(Removal(self._table).where(chosen))
        return len(rows)

    def _first(self, wanted: ColumnElement[bool]) -> Select[Any]:
        """Return a query for the first batch, without the rows whose ids must leave the outbox first."""
        row, there = self._row, self._outbox.c
        twin = select(there.position).where(there.message_id == row.message_id, there.topic == row.topic)
        rows = select(row.position, row.message_id, row.topic, row.key).where(wanted, twin.scalar_subquery().is_(None))
        return self._by_index(rows, "due").order_by(row.due_at, row.position).limit(BATCH)

    async def _lock_keys(self, connection: AsyncConnection, rows: Sequence[Row[Any]]) -> Sequence[Row[Any]]:
        """Lock the keys that are free, and return their rows, and the rows without a key."""
        numbers = {one.position: lock_number(one.topic, one.key) for one in rows if one.key is not None}
        locked = await lock_free_keys(connection, self._target, set(numbers.values()))
        return [one for one in rows if one.key is None or numbers[one.position] in locked]

    async def _lock_rows(self, connection: AsyncConnection, rows: Sequence[Row[Any]]) -> Sequence[Row[Any]]:
        """Lock the rows that are free, and return them, up to the first row of each key that is not."""
        row, ids, positions = self._row, [one.message_id for one in rows], [one.position for one in rows]
        # By their ids, as a cancellation finds them.  On MySQL the two would deadlock if they used different indexes
        query = self._by_index(select(row.position).where(row.message_id.in_(ids), row.position.in_(positions)), "id")
        locked = set(await connection.scalars(query.with_for_update(skip_locked=True))) if rows else set()
        held, free = set[tuple[str, bytes]](), []
        for one in rows:
            if one.position in locked and (one.topic, one.key) not in held:
                free.append(one)
            elif one.key is not None:
                held.add((one.topic, one.key))
        return free

    def _by_index(self, query: Select[Any], index: str) -> Select[Any]:
        for dialect in MYSQL:
            query = query.with_hint(self._table, f"FORCE INDEX ({self._table.name}_{index})", dialect)
        return query

    def _copying(self, chosen: ColumnElement[bool]) -> Insert:
        row, names = self._row, ("bucket", *MESSAGE)
        rows = select(*[row[name] for name in names], self._waits_since, literal(0), literal(0.0)).where(chosen)
        in_order = by_position(rows, self._table).order_by(row.due_at, row.position)
        return insert(self._outbox).from_select([*names, "created_at", "attempts", "available_at"], in_order)
