"""Does the relay's work on a stage, but only when the test asks, so that a test can look at the outbox before."""

from __future__ import annotations

import time
from collections.abc import Sequence
from datetime import timedelta

from sqlalchemy import literal, select
from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.app import Registry
from reliamq.database import READING, open_sync_engine
from reliamq.outbox import SqlOutboxStore
from reliamq.outbox.claims.rows import outbox_row
from reliamq.outbox.delayed import MESSAGE, LaterRows
from reliamq.outbox.table import outbox_tables
from reliamq.runtime.clock import Clock
from reliamq.schedules.runner import add_due_runs
from reliamq.settings import Settings, TableSettings
from reliamq.spi import Confirmation, Message, OutboxRow, Publisher, ReliamqError

__all__ = ["StagedOutbox"]

RELAY, LEASE, BATCH = "the stage", timedelta(seconds=60), 500


class StagedOutbox:
    """Sends what is due by the stage's clock.

    next_run: when the next run of a schedule is due, as of the last `send`; None: there is no schedule.
    """

    def __init__(self, engine: AsyncEngine, settings: Settings, publisher: Publisher, clock: Clock) -> None:
        self._engine, self._settings, self._publisher, self._clock = engine, settings, publisher, clock
        self._later = _Later(engine, settings.tables, clock)
        self._store = _Store(engine, settings.tables, self._later)
        self.next_run: float | None = None

    @property
    def next_later(self) -> float | None:
        """When the next message for later is due, as of the last `send`; None: there is none."""
        return min((due for due in self._later.due.values() if due > self._clock.now()), default=None)

    async def send(self, registry: Registry) -> bool:
        """Send one batch, and return whether there was any.  Raises ReliamqError if a message is not confirmed."""
        seconds = await add_due_runs(registry.schedules.values(), self._engine, self._settings, self._clock)
        self.next_run = None if seconds is None else self._clock.now() + seconds
        if rows := await self._store.claim(RELAY, limit=BATCH, lease=LEASE):
            await self._relay(rows)
        return bool(rows)

    async def _relay(self, rows: Sequence[OutboxRow]) -> None:
        deadline = time.monotonic() + LEASE.total_seconds() / 2
        outcomes = await self._publisher.send([one.message for one in rows], deadline=deadline, chained=True)
        answers = list(zip(rows, outcomes, strict=True))
        confirmed = [row for row, outcome in answers if isinstance(outcome, Confirmation)]
        await self._store.settle(RELAY, confirmed=confirmed, rejected=())
        for row, outcome in answers:
            if not isinstance(outcome, Confirmation):
                raise ReliamqError(
                    f"message {row.message.id} in the outbox was not confirmed: {outcome.detail}.  The stage knows "
                    f"topic '{row.message.topic}' only if the application has it, by app.topic or app.include"
                )

    def messages(self) -> Sequence[Message]:
        """Return the committed messages that are not sent yet, and then those for later.  This blocks briefly."""
        tables = outbox_tables(self._settings.tables)
        queries = [
            select(table.c.position, literal(0), *[table.c[name] for name in MESSAGE]).order_by(table.c.position)
            for table in (tables.message, tables.later)
        ]
        with open_sync_engine(str(self._settings.database)) as engine, engine.connect() as connection:
            connection.execution_options(**{READING: True})
            return [outbox_row(one).message for query in queries for one in connection.execute(query)]


class _Later(LaterRows):
    """Lets each row wait on the stage's clock for as long as it would have waited on the database's.

    due: by their positions, when the rows are due.  The clock moves only after a look, so a new row was added just now.
    """

    def __init__(self, engine: AsyncEngine, tables: TableSettings, clock: Clock) -> None:
        super().__init__(engine, tables)
        self._clock, self.due = clock, dict[int, float]()

    async def move_due(self) -> None:
        rows, now = await self.waiting(), self._clock.now()
        self.due = {one.position: self.due.get(one.position, now + one.due_at - one.created_at) for one in rows}
        if ripe := [one for one in rows if self.due[one.position] <= now]:
            await self.release(ripe)


class _Store(SqlOutboxStore):
    def __init__(self, engine: AsyncEngine, tables: TableSettings, later: LaterRows) -> None:
        super().__init__(engine, tables=tables)
        self._later = later
