"""Finds a sequence that has gone back before its rows are sent, advances it, and renumbers those rows."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from functools import partial

from sqlalchemy import func, select, update
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine

from reliamq.database.autocommit import reader_of
from reliamq.database.safeguards.planner import use_indexes
from reliamq.database.schema.restores import RestoreInProgress, require_restored
from reliamq.outbox.admission import NotAdmitted
from reliamq.outbox.sequence.dialects import advance_sequence, block_producers
from reliamq.outbox.sequence.high_watermark import MAX_LAG, HighWatermark, allowed_lag
from reliamq.outbox.sequence.state import read_state
from reliamq.outbox.table import OutboxTables
from reliamq.runtime.waits import Reason
from reliamq.spi import OutboxRow

__all__ = ["SequenceCheck"]

logger = logging.getLogger("reliamq.outbox")

ADVANCED = (
    "the sequence of %s had gone back, as it does after logical replication; it now continues after %d, and the rows "
    "that it had numbered too low are sent with new positions"
)
ADVANCING = (
    "the sequence of %s has gone back, and messages wait while the relay advances it by %d; to finish at once, grant "
    "the relay's user UPDATE on that sequence"
)


class SequenceCheck:
    """Checks the claims of one store. Its methods raise database errors.

    The usual claim costs no statement. The sequence is read for the first rows from a server, and for rows that are not
    above the high watermark. In all methods, `keeps` says whether the table of sent rows is in use.
    """

    def __init__(self, engine: AsyncEngine, tables: OutboxTables) -> None:
        self._engine = engine
        self._open_reader = reader_of(engine)
        self._tables = tables
        self._stored = HighWatermark(engine, tables.settings)
        self._watermark = 0
        self._server: object = None
        self._is_checked = False

    def record_server(self, server: object) -> None:
        """Record which server has answered a claim."""
        if server != self._server:
            self._server = server
            self._is_checked = False

    async def admit(self, rows: Sequence[OutboxRow], *, keeps: bool) -> bool:
        """Return whether claimed rows, which are ordered by position, may be sent. Otherwise, claim them again."""
        first = rows[0].position
        last = rows[-1].position

        if not self._is_checked or first <= self._watermark:
            if not self._is_checked:
                self._watermark = await self._stored.read()
            async with self._open_reader() as reader:
                state = await read_state(reader, self._tables, keeps=keeps, claimed=first)

            if state.has_gone_back(self._watermark):
                await self.correct(keeps=keeps)
                return False
            if not state.has_claimed_row:  # another relay has just renumbered it
                return False
            self._is_checked = True

        if last > self._watermark + allowed_lag(self._watermark):
            await self._stored.raise_to(last)
            self._watermark = last
        return True

    async def correct(self, *, keeps: bool, compared: range | None = None) -> bool:
        """Advance the sequence if it has gone back, and return whether it had. See `read_state` for `compared`."""
        self._is_checked = False
        watermark = await self._stored.read()

        async with self._engine.begin() as connection:
            await use_indexes(connection)
            read = partial(read_state, connection, self._tables, keeps=keeps, compared=compared)
            if not (await read()).has_gone_back(watermark):
                return False

            try:
                await connection.run_sync(require_restored, self._tables.message)
            except RestoreInProgress as error:  # a dump sets its sequences after it has filled the tables
                raise NotAdmitted(Reason.RESTORE_UNFINISHED, str(error)) from error

            await block_producers(connection, self._tables)
            state = await read()
            if state.has_gone_back(watermark):  # otherwise another relay was first
                await self._advance(connection, state.last_value or state.highest_unsent, state.highest(watermark))
        return True

    async def _advance(self, connection: AsyncConnection, current: int, highest: int) -> None:
        """Move the rows that the sequence has numbered since it went back, and then the sequence, above all others."""
        outbox = self._tables.message
        row = outbox.c

        # Rows above the sequence are from before it went back, and so is every row that is no newer than they are
        newest_above = await connection.scalar(select(func.max(row.created_at)).where(row.position > current))
        is_new = (row.position <= current, row.created_at > (newest_above or 0.0), row.parked_at.is_(None))
        first = await connection.scalar(select(func.min(row.position)).where(*is_new))

        target = max(current, highest) + MAX_LAG + 1
        if first is not None:
            offset = target - first
            renumbering = update(outbox).where(row.position.between(first, current))
            await connection.execute(renumbering.values(position=row.position + offset))
            target = current + offset + 1

        # Last, because a rollback does not undo it
        if await advance_sequence(connection, outbox, current, target):
            logger.warning(ADVANCED, outbox.fullname, target)
        else:
            logger.warning(ADVANCING, outbox.fullname, target - current)
