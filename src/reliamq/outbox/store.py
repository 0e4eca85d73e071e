"""Reads and changes the outbox table: claims rows for relays, stores the broker's answers, and counts the rows.

For each batch a relay leases *buckets*, which are parts of the keys, by the database's clock (O8).  So relays share the
work without talking to each other, and another relay can take the buckets of a dead relay when the lease ends.  While a
relay waits for the broker, it holds no lock and no transaction.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Sequence
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import cache
from typing import Any

from sqlalchemy import Delete, Update, bindparam, case, delete, false, func, select, update
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine

from reliamq.database import READING, REPEATED, lasting_faults, now_seconds
from reliamq.database.replication import SHOW_WARNINGS, replicated_commit, touched
from reliamq.outbox.claims import claims_on
from reliamq.outbox.claims.linger import Linger
from reliamq.outbox.claims.rows import outbox_row, rows_of
from reliamq.outbox.clock_steps import ClockSteps, retry_seconds
from reliamq.outbox.delayed import LaterRows
from reliamq.outbox.positions import CHUNK, remove, still_there
from reliamq.outbox.sent import SentRows
from reliamq.outbox.standstill import end_if_it_stands_still
from reliamq.outbox.table import BUCKETS, OutboxTables, add_missing_leases, outbox_tables
from reliamq.outbox.wakeup import was_woken
from reliamq.parts.replays import as_replayed
from reliamq.settings import DEFAULT_TABLES, TableSettings
from reliamq.spi import CLAIM_BYTES, ConfigurationError, KeptWindow, OutboxRow, OutboxStatus, ParkedRow, Rejection

__all__ = ["SqlOutboxStore"]

logger = logging.getLogger("reliamq.outbox")
MAX_ERROR_CHARACTERS = 2_000


class SqlOutboxStore:
    """Reads and changes the outbox table of a SQL database, for relays and for the command line.

    max_attempts: a row is parked, and not sent any more, after the broker has rejected it so many times (O5).
    keep: how long sent rows are kept so that they can be sent again (O7); 0: they are deleted at once.
    tables: the prefix and the schema of the outbox.  has_tenants: whether the outbox is a tenant's.
    """

    def __init__(
        self,
        engine: AsyncEngine,
        *,
        max_attempts: int = 10,
        keep: timedelta = timedelta(0),
        tables: TableSettings = DEFAULT_TABLES,
        has_tenants: bool = False,
    ) -> None:
        self._is_sqlite = engine.dialect.name == "sqlite"
        if not self._is_sqlite:
            # At a stricter level, which is MySQL's default, the claim of one relay would make others fail or wait
            engine = engine.execution_options(isolation_level="READ COMMITTED")
        self._engine, self._max_attempts = engine, max_attempts
        self._reading = engine.execution_options(**{READING: True})
        self._relaying = engine.execution_options(**{REPEATED: True})  # an undone claim or settlement sends again (O4)
        self._tables = outbox_tables(tables)
        self._rows, self._row = rows_of(self._tables), self._tables.message.c
        self._sent = SentRows(engine, self._tables, keep) if keep else None
        self._trickle = Linger(pauses=self._is_sqlite)
        self._claims, self._idle, self._replays = claims_on(engine, self._rows), True, 0
        self._later, self._checked = LaterRows(engine, tables, has_tenants=has_tenants), False
        self._clock_steps = ClockSteps(engine, self._tables)

    # --- sending ---------------------------------------------------------------------------------------------------

    async def claim(
        self, relay: str, *, limit: int, lease: timedelta, max_bytes: int = CLAIM_BYTES, resting: Sequence[str] = ()
    ) -> Sequence[OutboxRow]:
        """See `reliamq.spi.OutboxClaims.claim`.  It also moves due messages into the outbox."""
        await self._check_rights()
        if self._sent is not None:
            await self._sent.check()
        await self._clock_steps.correct(lease.total_seconds())
        await self._later.move_due()
        await self._claims.prepare(idle=self._idle)
        rows: Sequence[OutboxRow] = []
        # Right after a commit it would only cost time to ask first whether a row waits
        has_news = was_woken(self._tables.settings) and self._idle and not resting
        if has_news or not self._expects_few or await self._anything_to_send(resting):
            await self._trickle.let_rows_gather(lease)
            rows = await self._claim(relay, limit, lease, max(1, max_bytes), resting)
        self._idle = not rows
        self._trickle.note(rows, limit=limit, max_bytes=max_bytes)
        return rows

    @property
    def _expects_few(self) -> bool:
        return self._idle or (self._is_sqlite and self._trickle.is_on)

    async def _check_rights(self) -> None:
        """Raise NotPermitted if the user may not delete or change rows, ConfigurationError if the URL is wrong."""
        if self._checked:
            return
        # Without these rights, the same rows would be sent for ever
        with lasting_faults(self._engine.url):
            async with self._engine.begin() as connection:
                for change in _every_kind_of_change(self._tables):
                    await connection.execute(change.where(false()))
        self._checked = True

    async def _claim(
        self, relay: str, limit: int, lease: timedelta, max_bytes: int, resting: Sequence[str]
    ) -> Sequence[OutboxRow]:
        """Lease buckets to a relay, and return their first rows to send, except those of `resting` topics."""
        rows: Sequence[OutboxRow] = []
        seconds, shares = lease.total_seconds(), not self._trickle.is_on
        async with self._relaying.connect() as connection:
            # A short transaction of its own, because other relays can lease no bucket before it ends
            async with connection.begin():
                buckets = await self._claims.lease(connection, relay, seconds, resting, shares=shares)
                # Another transaction costs more than a few rows.  But a server that cannot get a large answer to a
                # frozen relay would keep these locks for ever
                if buckets and self._is_sqlite and self._expects_few:
                    rows = await self._first_rows(connection, buckets, limit, max_bytes, resting)
            if rows:
                return rows
            if not buckets:
                await self._check_leases(connection)
                return []
            await connection.execution_options(**{READING: True})
            rows = await self._first_rows(connection, buckets, limit, max_bytes, resting)
            if rows and await self._claims.has_synchronous_standby(connection):
                await self._confirm_replication(connection, buckets[0])
        if not rows:  # another relay has sent them just now, and nobody should wait for a lease on empty buckets
            await self.settle(relay, confirmed=(), rejected=())
        return rows

    async def _confirm_replication(self, connection: AsyncConnection, bucket: int) -> None:
        """Commit a write, which waits until the standby has the rows that were read on this connection.

        Otherwise a message could be published for a transaction that a failover rolls back.

        Raises:
            UnreplicatedCommit: The wait was cancelled.
        """
        lease = self._tables.lease
        until = touched(lease.c.until)
        if connection.dialect.name == "postgresql":
            until += SHOW_WARNINGS
        await connection.execute(update(lease).where(lease.c.bucket == bucket).values(until=until))

        with replicated_commit((await connection.get_raw_connection()).driver_connection):
            await connection.commit()

    async def _check_leases(self, connection: AsyncConnection) -> None:
        """Add the rows that are missing in the table of leases, which needs one for each bucket."""
        # Without them nothing is sent, for example after a test has emptied all tables
        async with connection.begin():
            if (await connection.scalar(select(func.count()).select_from(self._tables.lease)) or 0) < BUCKETS:
                logger.warning("the rows of %s are gone; they are made again", self._tables.lease.name)
                await connection.run_sync(add_missing_leases, self._tables)

    async def _first_rows(
        self, connection: AsyncConnection, buckets: Sequence[int], limit: int, max_bytes: int, resting: Sequence[str]
    ) -> list[OutboxRow]:
        # A replay puts rows back below the floors, so the rows are valid only if no replay is found after reading them
        while True:
            known_replays = self._replays
            found = await self._claims.first_rows(connection, buckets, limit, max_bytes, resting)
            replays, is_recent = (0, False) if self._sent is None else await self._sent.last_replay(connection)
            if replays == known_replays:
                break

            self._replays = replays
            self._claims.forget()

        rows = [outbox_row(one, replays) for one in found]

        # Not only the replayed rows: after a restore, unsent and delayed rows may have been sent before, too
        return [replace(row, message=as_replayed(row.message)) for row in rows] if is_recent else rows

    async def _anything_to_send(self, resting: Sequence[str]) -> bool:
        async with self._reading.connect() as connection:  # no write lock, because idle relays ask many times a second
            return await self._claims.anything(connection, resting)

    async def settle(
        self, relay: str, *, confirmed: Sequence[OutboxRow], rejected: Sequence[tuple[OutboxRow, Rejection]]
    ) -> None:
        """See `reliamq.spi.OutboxClaims.settle`."""
        if confirmed:
            await self._trickle.let_handlers_write()
        else:  # the pause may have used up the relay's deadline, and would do so again and again
            self._trickle.end()
        table = self._tables.message
        async with self._relaying.begin() as connection:
            replays = 0 if self._sent is None else await self._sent.hold(connection)
            await self._claims.plan_settlement(connection)
            confirmed = await still_there(connection, table, confirmed)
            if self._sent is None:
                await remove(connection, table, [one.position for one in confirmed])
            else:
                await self._sent.take_over(connection, confirmed, replays)
            for one, rejection in rejected:
                if rejection.reason.judges_message:
                    await connection.execute(self._after_rejection(one, rejection))
            await connection.execute(_giving_back(self._tables), {"relay": relay})

    def _after_rejection(self, one: OutboxRow, rejection: Rejection) -> Any:
        row = self._row
        change = update(self._tables.message).where(row.position == one.position, row.message_id == one.message.id)
        error = f"{rejection.reason}: {rejection.detail}"[:MAX_ERROR_CHARACTERS]
        attempts = one.attempts + 1
        if attempts >= self._max_attempts:
            return change.values(error=error, attempts=attempts, parked_at=now_seconds())
        delay = retry_seconds(attempts)
        return change.values(error=error, attempts=attempts, available_at=now_seconds() + delay)

    # --- looking after ---------------------------------------------------------------------------------------------

    async def status(self) -> OutboxStatus:
        """See `reliamq.spi.OutboxStore.status`.  A message for later counts as waiting once it is due."""
        if self._sent is not None:
            await self._sent.check()
        row, waiting = self._row, self._rows.waiting
        query = select(
            func.count(),
            func.count(row.parked_at),
            now_seconds() - func.min(case((waiting, row.created_at))),
            func.count(case((waiting & (row.attempts > 0), 1))),
            func.max(case((waiting, row.attempts))),
        ).select_from(self._tables.message)
        due, due_for = await self._later.overdue()  # first, so that a row that is moved meanwhile is not missed
        async with self._reading.connect() as connection:
            every, parked, oldest, retrying, attempts = (await connection.execute(query)).one()
            kept, since = (0, None) if self._sent is None else await self._sent.count(connection)
        age = max((max(0.0, float(one)) for one in (oldest, due_for) if one is not None), default=None)
        return OutboxStatus(every - parked + due, parked, age, kept, since, retrying, attempts or 0)

    async def later(self) -> int:
        """Return how many messages wait for a time that has not come yet."""
        return await self._later.count()

    async def parked(self, *, limit: int) -> Sequence[ParkedRow]:
        """See `reliamq.spi.OutboxStore.parked`."""
        row = self._row
        query = (
            select(row.error, row.parked_at, *self._rows.columns)
            .where(row.parked_at.is_not(None))
            .order_by(row.position)
            .limit(limit)
        )
        async with self._reading.connect() as connection:
            found = (await connection.execute(query)).all()
        return [ParkedRow(outbox_row(one), error or "", datetime.fromtimestamp(at, UTC)) for error, at, *one in found]

    async def requeue(self, message_ids: Sequence[str] | None, *, topics: Collection[str] | None = None) -> int:
        """See `reliamq.spi.OutboxStore.requeue`."""
        back = update(self._tables.message).values(parked_at=None, attempts=0, available_at=0.0)
        requeued = await self._change_parked(back, message_ids, topics)
        self._claims.forget()
        return requeued

    async def purge(self, message_ids: Sequence[str] | None, *, topics: Collection[str] | None = None) -> int:
        """See `reliamq.spi.OutboxStore.purge`."""
        return await self._change_parked(delete(self._tables.message), message_ids, topics)

    async def _change_parked(
        self, change: Update | Delete, message_ids: Sequence[str] | None, topics: Collection[str] | None
    ) -> int:
        """Run `change` on the parked rows with these ids and topics, and return how many there were.  None: all."""
        row = self._row
        change = change.where(row.parked_at.is_not(None))
        if topics is not None:
            change = change.where(row.topic.in_(topics))
        parts = [change]
        if message_ids is not None:
            starts = range(0, len(message_ids), CHUNK)
            parts = [change.where(row.message_id.in_(message_ids[start : start + CHUNK])) for start in starts]
        async with self._engine.begin() as connection:
            await end_if_it_stands_still(connection)
            return sum([int((await connection.execute(part)).rowcount) for part in parts])

    # --- sent rows -------------------------------------------------------------------------------------------------

    async def kept(
        self, *, since: datetime | timedelta, until: datetime | timedelta | None = None, topic: str | None = None
    ) -> KeptWindow:
        """See `reliamq.spi.OutboxStore.kept`."""
        return await self._sent_rows().window(since, until, topic)

    async def replay(
        self, *, since: datetime | timedelta, until: datetime | timedelta | None = None, topic: str | None = None
    ) -> int:
        """See `reliamq.spi.OutboxStore.replay`."""
        replayed = await self._sent_rows().replay(since, until, topic)
        self._claims.forget()
        return replayed

    async def clean(self, *, limit: int) -> int:
        """See `reliamq.spi.OutboxClaims.clean`."""
        return 0 if self._sent is None else await self._sent.clean(limit)

    def _sent_rows(self) -> SentRows:
        if self._sent is None:
            raise ConfigurationError(
                "sent rows are not kept, so there is nothing to send again; set outbox.keep, such as '1d', and what is "
                "sent from then on can be"
            )
        return self._sent


def _every_kind_of_change(tables: OutboxTables) -> Sequence[Update | Delete]:
    """Return a statement for each right that a relay needs."""
    row, lease = tables.message, tables.lease
    return delete(row), update(row).values(attempts=row.c.attempts), update(lease).values(owner=lease.c.owner)


@cache
def _giving_back(tables: OutboxTables) -> Update:
    """Return the statement that ends all leases of the relay whose name is the parameter `relay`."""
    lease = tables.lease
    return update(lease).where(lease.c.owner == bindparam("relay")).values(owner=None, until=now_seconds())
