"""Runs the production relay one batch at a time, and only on request, so that a test can inspect the outbox first."""

from __future__ import annotations

import time
from collections.abc import Iterable, Sequence
from datetime import timedelta
from math import inf
from typing import Any

from sqlalchemy import Connection, literal, select
from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.app import Registry
from reliamq.database import READING, open_sync_engine
from reliamq.outbox import Relay, SqlOutboxStore
from reliamq.outbox.chain_limit import ChainLimit
from reliamq.outbox.claims.rows import outbox_row
from reliamq.outbox.delayed import MESSAGE, LaterRows
from reliamq.outbox.table import outbox_tables
from reliamq.runtime.clock import Clock
from reliamq.schedules.runner import add_due_runs
from reliamq.settings import Settings, TableSettings
from reliamq.spi import Confirmation, Message, OutboxClaims, OutboxRow, Outcome, Publisher, Rejection, ReliamqError
from reliamq.stores import relay_options

__all__ = ["StagedOutbox"]

RELAY_NAME = "the test harness"
TIMEOUTS: dict[str, Any] = {"lease": timedelta(seconds=60), "deadline": timedelta(seconds=30)}
"""These replace the application's settings, because a slow machine must not make a test fail."""


class StagedOutbox:
    """An outbox whose delayed messages and scheduled runs become due by the test's clock.

    Attributes:
        next_run: When the next scheduled run is due, as of the last `send`. None if there are no schedules.
    """

    def __init__(
        self, engine: AsyncEngine, settings: Settings, publisher: Publisher, clock: Clock, tenant: str | None = None
    ) -> None:
        self._tenant = tenant
        self._engine = engine
        self._settings = settings
        self._publisher = publisher
        self._clock = clock
        self._delayed = _DelayedRows(engine, settings.tables, clock, has_tenants=tenant is not None)
        self._store = _Store(engine, settings, self._delayed, has_tenants=tenant is not None)
        self.next_run: float | None = None

    @property
    def next_later(self) -> float | None:
        """When the next delayed message is due, as of the last `send`. None if there is none."""
        return min((due for due in self._delayed.due.values() if due > self._clock.now()), default=None)

    async def send(self, registry: Registry) -> bool:
        """Add the scheduled runs that are due, relay one batch, and return whether the batch had any rows.

        Errors of the database and the broker are raised instead of retried.

        Raises:
            ReliamqError: The broker did not confirm a message. It stays in the outbox.
        """
        schedules = registry.schedules.values()
        seconds = await add_due_runs(schedules, self._engine, self._settings, self._clock, self._tenant)
        self.next_run = None if seconds is None else self._clock.now() + seconds

        return await self._send_batch(self._store)

    async def _send_batch(self, store: OutboxClaims) -> bool:
        # A new relay for each batch, because after a failure a relay backs off in real time
        return await _ManualRelay(store, self._publisher, self._settings).send_batch()

    def messages(self) -> Sequence[Message]:
        """Return the committed messages that have not been sent, followed by the delayed ones. This blocks briefly."""
        with open_sync_engine(str(self._settings.database)) as engine, engine.connect() as connection:
            connection.execution_options(**{READING: True})
            return read_messages(connection, self._settings.tables)


def read_messages(connection: Connection, settings: TableSettings) -> list[Message]:
    """Return the messages in an outbox, followed by the delayed ones."""
    tables = outbox_tables(settings)

    messages: list[Message] = []
    for table in (tables.message, tables.later):
        query = select(table.c.position, literal(0), *[table.c[name] for name in MESSAGE]).order_by(table.c.position)
        messages += [outbox_row(values).message for values in connection.execute(query)]
    return messages


class _ManualRelay(Relay):
    """The production relay without its polling and retry loop."""

    def __init__(self, store: OutboxClaims, publisher: Publisher, settings: Settings) -> None:
        super().__init__(store, publisher, name=RELAY_NAME, **(relay_options(settings) | TIMEOUTS))
        self._chain_limit = ChainLimit(inf)  # a test sees the messages of a batch in the order in which it added them
        self._outcomes: list[tuple[OutboxRow, Outcome]] = []

    async def send_batch(self) -> bool:
        started = time.monotonic()
        rows = await self._claim(self.name)
        if rows:
            await self._relay_with_deadline(self.name, rows, started)

        for row, outcome in self._outcomes:
            if not isinstance(outcome, Confirmation):
                raise ReliamqError(
                    f"message {row.message.id} in the outbox was not confirmed: {outcome.detail}. The test harness "
                    f"knows topic '{row.message.topic}' only if the application declares it with app.topic or "
                    "app.include"
                )
        return bool(rows)

    async def _send(self, rows: Sequence[OutboxRow], deadline: float) -> Iterable[tuple[OutboxRow, Outcome]]:
        self._outcomes = list(await super()._send(rows, deadline))
        return self._outcomes


class _DelayedRows(LaterRows):
    """Delays each row on the test's clock for as long as the database's clock would have delayed it.

    Attributes:
        due: When each row is due, by position.
    """

    def __init__(self, engine: AsyncEngine, tables: TableSettings, clock: Clock, *, has_tenants: bool) -> None:
        super().__init__(engine, tables, has_own_locks=has_tenants)
        self._clock = clock
        self.due: dict[int, float] = {}

    async def move_due(self) -> None:
        rows = await self.waiting()
        now = self._clock.now()

        # The clock advances only after a call of this method, so an unknown row was added at the current time
        self.due = {row.position: self.due.get(row.position, now + row.due_at - row.created_at) for row in rows}

        if due_rows := [row for row in rows if self.due[row.position] <= now]:
            await self.release(due_rows)


class _Store(SqlOutboxStore):
    """The production store, in which no row waits for the database's clock."""

    def __init__(self, engine: AsyncEngine, settings: Settings, delayed: LaterRows, *, has_tenants: bool) -> None:
        super().__init__(engine, keep=settings.outbox.keep, tables=settings.tables, has_tenants=has_tenants)
        self._later = delayed

    async def settle(
        self, relay: str, *, confirmed: Sequence[OutboxRow], rejected: Sequence[tuple[OutboxRow, Rejection]]
    ) -> None:
        # A recorded rejection would hide its row during the retry delay, and the next `settled` would pass by mistake
        await super().settle(relay, confirmed=confirmed, rejected=())
