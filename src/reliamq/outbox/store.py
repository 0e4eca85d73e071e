"""The SQL outbox store: claims rows for relays, records the broker's outcomes, and reports the backlog.

Keys are hashed into *buckets*. For each batch, a relay leases buckets by the database clock (O8). Relays thus share the
work without further coordination, and take over the buckets of a dead relay when its lease expires. A relay holds no
lock and no transaction while it waits for the broker.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Awaitable, Callable, Collection, Sequence
from dataclasses import replace
from datetime import datetime, timedelta
from functools import partial
from math import inf
from typing import Any

from sqlalchemy import Delete, Update, case, delete, false, func, select, update
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine

from reliamq.database import READING, REPEATED, now_seconds, permanent_errors
from reliamq.database.access import read_committed
from reliamq.database.autocommit import Executor, reader_of
from reliamq.database.safeguards.replication import touched
from reliamq.outbox.admission import may_expire_rows, require_admission
from reliamq.outbox.claimed import ClaimedRows
from reliamq.outbox.claims import claims_on
from reliamq.outbox.claims.linger import Linger
from reliamq.outbox.claims.plain import PlainClaims
from reliamq.outbox.claims.postgresql import PostgresqlClaims
from reliamq.outbox.claims.rows import COLUMNS, outbox_row, rows_of
from reliamq.outbox.clock_steps import ClockSteps, retry_seconds
from reliamq.outbox.delayed import POLL_SECONDS, LaterRows
from reliamq.outbox.parked import ParkedRows
from reliamq.outbox.positions import remove, without_reused_positions
from reliamq.outbox.rejections import report_parked
from reliamq.outbox.sent import ReplayRequest, SentRows
from reliamq.outbox.sequence import SequenceCheck
from reliamq.outbox.settlement import release_leases, settle_unchanged
from reliamq.outbox.table import BUCKETS, OutboxTables, add_missing_leases, describe_missing_retention, outbox_tables
from reliamq.outbox.wakeup import was_woken
from reliamq.parts.replays import as_replayed
from reliamq.settings import DEFAULT_TABLES, TableSettings
from reliamq.spi import CLAIM_BYTES, ConfigurationError, KeptWindow, OutboxRow, OutboxStatus, ParkedRow, Rejection
from reliamq.spi.arguments import need

__all__ = ["SqlOutboxStore"]

logger = logging.getLogger("reliamq.outbox")
MAX_ERROR_CHARACTERS = 2_000
UNCHECKED_REPLAY = (
    "this store has no application, so its replay also sends the messages that groups have dropped or no longer "
    "deduplicate; use app.outbox_store(), or pass allow_repeats=True"
)


class SqlOutboxStore:
    """The outbox in a SQL database, as used by relays and the command line.

    Args:
        engine: The database.
        max_attempts: A row is parked, and no longer sent, after the broker has rejected it this many times (O5).
        keep: How long sent rows are retained for replay (O7). With 0, they are deleted immediately.
        tables: The prefix and schema of the outbox.
        has_tenants: Whether the outbox belongs to a tenant.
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
        self._tables = outbox_tables(tables)
        self._rows = rows_of(self._tables)
        self._claims = claims_on(engine, self._rows)
        self._open_reader = reader_of(engine)

        self._is_sqlite = engine.dialect.name == "sqlite"
        # At a stricter level, such as MySQL's default, one relay's claim would make other relays fail or wait
        engine = read_committed(engine)
        self._engine = engine
        self._reading = engine.execution_options(**{READING: True})
        self._relaying = engine.execution_options(**{REPEATED: True})  # a lost claim or settlement only resends (O4)

        self._max_attempts = max_attempts
        self._keep = keep
        self._adopted_keep = timedelta(0)
        self._sent = SentRows(engine, self._tables, keep) if keep else None
        self._linger = Linger(engine.dialect.name)
        self._later = LaterRows(engine, tables, has_own_locks=has_tenants)
        self._parked = ParkedRows(engine, tables)
        self._clock_steps = ClockSteps(engine, self._tables)
        self._sequence = SequenceCheck(engine, self._tables)

        self._leased: dict[str, set[int]] = {}  # on PostgreSQL, the buckets that each relay has yet to release
        self._complete_claims: dict[str, ClaimedRows] = {}  # of the relays that have leased all buckets with rows
        self._idle = True
        self._checked_until = -inf
        self._replays = 0
        self._permissions_checked = False

        # Set by the application, which knows the groups. It returns None if all rows may be queued for all of them
        self._replay_selectively: Callable[[ReplayRequest], Awaitable[int | None]] | None = None

    # --- sending ---------------------------------------------------------------------------------------------------

    async def claim(
        self, relay: str, *, limit: int, lease: timedelta, max_bytes: int = CLAIM_BYTES, resting: Sequence[str] = ()
    ) -> Sequence[OutboxRow]:
        """See `reliamq.spi.OutboxClaims.claim`. This also moves delayed messages that are due into the outbox."""
        await self._check_permissions()
        if (keep := await require_admission()) != self._adopted_keep:
            await self._adopt_retention(keep)
        if self._sent is not None:
            await self._sent.check()

        if time.monotonic() >= self._checked_until:  # otherwise `_peek` runs these checks, where they delay no message
            await self._clock_steps.correct(lease.total_seconds())
            await self._later.move_due()
            await self._claims.prepare(idle=self._idle)

        # The batch's deadline starts here, because on a slow database the checks above could use it up
        rows = ClaimedRows(claimed_at=time.monotonic())
        await require_admission()  # it may have ended meanwhile

        seconds = 0.0
        # Right after a commit, checking for rows before claiming would only add latency
        just_committed = was_woken(self._tables.settings) and self._idle and not resting
        if just_committed or not self._expects_few or await self._has_sendable_rows(resting):
            await self._linger.wait_for_rows(lease)
            started = time.monotonic()
            rows += await self._claim(relay, limit, lease, max(1, max_bytes), resting, rows)
            seconds = time.monotonic() - started

        self._idle = not rows
        self._linger.record_claim(rows, limit=limit, max_bytes=max_bytes, seconds=seconds)
        return rows

    async def _adopt_retention(self, keep: timedelta) -> None:
        """Keep sent rows for as long as other relays do, even if this store's own `keep` is 0."""
        if not self._keep:
            async with self._reading.connect() as connection:  # the other relays may never have seen a new tenant
                is_kept = keep and not await connection.run_sync(describe_missing_retention, self._tables)
            self._sent = SentRows(self._engine, self._tables, keep) if is_kept else None
        self._adopted_keep = keep

    async def _peek(self, lease_seconds: float) -> tuple[bool, float]:
        """Poll for `reliamq.outbox.quiet`, usually with one statement.

        Returns:
            Whether any row is pending, even if it cannot be claimed now, and the seconds until a delayed one is due.
        """
        until_due = self._later.next_due_query
        if until_due is None or not isinstance(self._claims, PostgresqlClaims):
            return False, 0.0

        await self._clock_steps.correct(lease_seconds)
        await self._claims.prepare(idle=True)
        has_rows, seconds = await self._claims.peek(until_due)
        seconds = inf if seconds is None else seconds
        self._checked_until = time.monotonic() + min(seconds, POLL_SECONDS)
        return has_rows, seconds

    @property
    def _expects_few(self) -> bool:
        return self._idle or (self._is_sqlite and self._linger.is_active)

    async def _check_permissions(self) -> None:
        """Raise NotPermitted if the user may not delete or update rows, or ConfigurationError if the URL is wrong."""
        if self._permissions_checked:
            return

        # Without these permissions, the same rows would be sent forever
        with permanent_errors(self._engine.url):
            async with self._engine.begin() as connection:
                for probe in _permission_probes(self._tables):
                    await connection.execute(probe.where(false()))
                await self._check_leases(connection)  # producers avoid an outbox without these rows
        self._permissions_checked = True

    async def _claim(
        self, relay: str, limit: int, lease: timedelta, max_bytes: int, excluded: Sequence[str], claim: ClaimedRows
    ) -> Sequence[OutboxRow]:
        """Lease buckets to a relay, and return their first sendable rows, except those of `excluded` topics."""
        claims = self._claims
        seconds = lease.total_seconds()
        for _ in range(2):  # again if the rows were renumbered
            if isinstance(claims, PostgresqlClaims):
                rows = await self._claim_in_statements(claims, relay, limit, seconds, max_bytes, excluded, claim)
            else:
                rows = await self._claim_in_transactions(claims, relay, limit, seconds, max_bytes, excluded)

            if not rows or await self._sequence.admit(rows, keeps=self._sent is not None):
                break
            await self.settle(relay, confirmed=(), rejected=())
            rows = None

        if rows is not None and not rows:  # another relay has just sent them, so release the empty buckets
            await self.settle(relay, confirmed=(), rejected=())
        return rows or []

    async def _claim_in_statements(
        self,
        claims: PostgresqlClaims,
        relay: str,
        limit: int,
        seconds: float,
        max_bytes: int,
        excluded: Sequence[str],
        claim: ClaimedRows,
    ) -> Sequence[OutboxRow] | None:
        """Claim on PostgreSQL. Return None if no bucket was leased."""
        take_half = not self._linger.is_active
        replay = None if self._sent is None else self._sent.last_replay_query  # reading it with the rows saves a trip

        async with claims.autocommit.connect() as connection:
            lease = await claims.lease(connection, relay, seconds, excluded, replay, take_half=take_half)
            self._sequence.record_server(lease.server_started_at)
            claim.competitors = lease.competitors
            if lease.buckets:
                if not lease.has_left_buckets and not excluded:
                    self._complete_claims[relay] = claim
                self._leased.setdefault(relay, set()).update(lease.buckets)
                read = partial(claims.first_rows, connection, lease.buckets, limit, max_bytes, excluded, replay)
                rows = await self._first_rows(connection, read, lease.only_row)
                if rows and lease.has_standby:  # a failover must not roll back a message that was published
                    await claims.confirm_replication(connection, lease)
                return rows

        if lease.lacks_rows:
            async with self._relaying.begin() as repairing:
                await self._check_leases(repairing)
        return None

    async def _claim_in_transactions(
        self, claims: PlainClaims, relay: str, limit: int, seconds: float, max_bytes: int, excluded: Sequence[str]
    ) -> Sequence[OutboxRow] | None:
        """Claim on SQLite or MySQL. Return None if no bucket was leased."""
        rows: Sequence[OutboxRow] = []
        take_half = not self._linger.is_active

        async with self._relaying.connect() as connection:
            # A short, separate transaction, because other relays cannot lease a bucket until it ends
            async with connection.begin():
                buckets = await claims.lease(connection, relay, seconds, excluded, take_half=take_half)
                read = partial(claims.first_rows, connection, buckets, limit, max_bytes, excluded)
                # A second transaction costs more than reading a few rows here. Only on SQLite, because a server that
                # cannot deliver a large result to a frozen relay would hold these locks forever
                if buckets and self._is_sqlite and self._expects_few:
                    rows = await self._first_rows(connection, read)
            if rows:
                return rows
            if not buckets:
                async with connection.begin():
                    await self._check_leases(connection)
                return None

            await connection.execution_options(**{READING: True})
            rows = await self._first_rows(connection, read)
            if rows and await claims.has_synchronous_standby(connection):
                await self._confirm_replication(connection, buckets[0])
        return rows

    async def _confirm_replication(self, connection: AsyncConnection, bucket: int) -> None:
        """Commit a write, which waits until the standby has the rows that were read on this connection.

        Otherwise a message could be published for a transaction that a failover rolls back.
        """
        lease = self._tables.lease
        await connection.execute(update(lease).where(lease.c.bucket == bucket).values(until=touched(lease.c.until)))
        await connection.commit()

    async def _check_leases(self, connection: AsyncConnection) -> None:
        """Recreate missing rows in the lease table, which needs a row for each bucket."""
        # Without them nothing is sent, for example after a test has truncated all tables
        if (await connection.scalar(select(func.count()).select_from(self._tables.lease)) or 0) < BUCKETS:
            logger.warning("rows are missing from %s; recreating them", self._tables.lease.name)
            await connection.run_sync(add_missing_leases, self._tables)

    async def _first_rows(
        self,
        connection: Executor,
        read: Callable[[], Awaitable[Sequence[Sequence[Any]]]],
        found: Sequence[Sequence[Any]] = (),
    ) -> list[OutboxRow]:
        """Return the first sendable rows of leased buckets: `found` if the lease came with them, or those of `read`."""
        # A replay puts rows back below the low watermarks, so the rows are valid only if no new replay is found in the
        # same snapshot or a later one
        while True:
            known_replays = self._replays
            found = found or await read()

            extra = found[0][len(COLUMNS) :] if found else ()
            replays, is_recent = (0, False) if self._sent is None else await self._sent.last_replay(connection, extra)
            if replays == known_replays:
                break

            self._replays = replays
            self._claims.reset()
            found = ()

        rows = [outbox_row(values[: len(COLUMNS)], replays) for values in found]

        # Mark all rows, because after a database restore, pending and delayed rows may also have been sent before
        return [replace(row, message=as_replayed(row.message)) for row in rows] if is_recent else rows

    async def _has_sendable_rows(self, excluded: Sequence[str]) -> bool:
        async with self._open_reader() as connection:
            return await self._claims.has_sendable_rows(connection, excluded)

    async def settle(
        self, relay: str, *, confirmed: Sequence[OutboxRow], rejected: Sequence[tuple[OutboxRow, Rejection]]
    ) -> None:
        """See `reliamq.spi.OutboxClaims.settle`. Each row that this parks is reported as an error."""
        if confirmed:
            await self._linger.yield_to_handlers()
        else:  # lingering may have used up the relay's deadline, and would do so on every claim
            self._linger.reset()

        try:
            await self._settle(relay, confirmed, rejected)
        except DBAPIError as error:
            if error.connection_invalidated or not await self._resolve_collisions(confirmed):
                raise
            await self._settle(relay, confirmed, rejected)
        self._leased.pop(relay, None)

    async def _resolve_collisions(self, confirmed: Sequence[OutboxRow]) -> bool:
        """Return whether a kept row has the position of a confirmed one, which is then renumbered and sent again."""
        if self._sent is None or not confirmed:
            return False

        positions = [row.position for row in confirmed]
        return await self._sequence.correct(keeps=True, compared=range(min(positions), max(positions) + 1))

    async def _settle(
        self, relay: str, confirmed: Sequence[OutboxRow], rejected: Sequence[tuple[OutboxRow, Rejection]]
    ) -> None:
        claim = self._complete_claims.pop(relay, None)
        if isinstance(self._claims, PostgresqlClaims) and not rejected:
            buckets = self._leased.get(relay, range(BUCKETS))
            async with self._claims.autocommit.connect() as single:
                keeps = self._sent is not None
                settlement = await settle_unchanged(single, self._tables, relay, buckets, confirmed, keeps=keeps)
            if settlement.is_done:
                if claim is not None and len(claim) == 1 and not settlement.may_have_later_rows:
                    claim.is_last = True
                    self._idle = True
                return

        table = self._tables.message
        parked: list[tuple[OutboxRow, Rejection]] = []
        async with self._relaying.begin() as connection:
            replays = 0 if self._sent is None else await self._sent.block_replays(connection)
            await self._claims.plan_settlement(connection)

            confirmed = await without_reused_positions(connection, table, confirmed)
            if self._sent is None:
                await remove(connection, table, [row.position for row in confirmed])
            else:
                await self._sent.retain(connection, confirmed, replays)

            for row, rejection in rejected:
                if rejection.reason.judges_message:
                    result = await connection.execute(self._retry_or_park(row, rejection))
                    if result.rowcount and self._is_last_attempt(row):
                        parked.append((row, rejection))
            await connection.execute(release_leases(self._tables), {"relay": relay})

        for row, rejection in parked:
            report_parked(row, rejection)

    def _is_last_attempt(self, row: OutboxRow) -> bool:
        return row.attempts + 1 >= self._max_attempts

    def _retry_or_park(self, row: OutboxRow, rejection: Rejection) -> Any:
        table = self._tables.message
        change = update(table).where(table.c.position == row.position, table.c.message_id == row.message.id)
        error = f"{rejection.reason}: {rejection.detail}"[:MAX_ERROR_CHARACTERS]
        attempts = row.attempts + 1
        if self._is_last_attempt(row):
            change = change.where(self._rows.not_parked)  # a relay that took over the claim may have parked it already
            return change.values(error=error, attempts=attempts, parked_at=now_seconds())

        delay = retry_seconds(attempts)
        return change.values(error=error, attempts=attempts, available_at=now_seconds() + delay)

    # --- operations ------------------------------------------------------------------------------------------------

    async def status(self) -> OutboxStatus:
        """See `reliamq.spi.OutboxStore.status`. A delayed message counts as pending once it is due."""
        if self._sent is not None:
            await self._sent.check()

        row = self._rows.row
        pending = self._rows.not_parked
        query = select(
            func.count(),
            func.count(row.parked_at),
            now_seconds() - func.min(case((pending, row.created_at))),
            func.count(case((pending & (row.attempts > 0), 1))),
            func.max(case((pending, row.attempts))),
        ).select_from(self._tables.message)

        due, due_for = await self._later.overdue()  # first, so that a row that is moved in between is not missed
        async with self._reading.connect() as connection:
            total, parked, oldest, retrying, attempts = (await connection.execute(query)).one()
            kept, since = (0, None) if self._sent is None else await self._sent.count(connection)

        age = max((max(0.0, float(seconds)) for seconds in (oldest, due_for) if seconds is not None), default=None)
        return OutboxStatus(total - parked + due, parked, age, kept, since, retrying, attempts or 0)

    async def later(self) -> int:
        """Return the number of delayed messages that are not due yet."""
        return await self._later.count()

    async def parked(self, *, limit: int) -> Sequence[ParkedRow]:
        """See `reliamq.spi.OutboxStore.parked`."""
        return await self._parked.oldest(limit)

    async def requeue(self, message_ids: Sequence[str] | None, *, topics: Collection[str] | None = None) -> int:
        """See `reliamq.spi.OutboxStore.requeue`."""
        requeued = await self._parked.requeue(message_ids, topics)
        self._claims.reset()
        return requeued

    async def purge(self, message_ids: Sequence[str] | None, *, topics: Collection[str] | None = None) -> int:
        """See `reliamq.spi.OutboxStore.purge`."""
        return await self._parked.purge(message_ids, topics)

    # --- sent rows -------------------------------------------------------------------------------------------------

    async def kept(
        self, *, since: datetime | timedelta, until: datetime | timedelta | None = None, topic: str | None = None
    ) -> KeptWindow:
        """See `reliamq.spi.OutboxStore.kept`."""
        return await self._sent_rows().window(since, until, topic)

    async def replay(
        self,
        *,
        since: datetime | timedelta,
        until: datetime | timedelta | None = None,
        topic: str | None = None,
        group: str | None = None,
        allow_repeats: bool = False,
    ) -> int:
        """Send the retained rows of a time range again, and return how many (O7).

        The store from `Reliamq.outbox_store` first checks what each group has done with the messages. If a copy is
        harmless for every group, it queues all rows, as `reliamq.spi.OutboxStore.replay` describes. Otherwise it
        publishes only what each group may need, as `reliamq outbox replay` does; after an error, call it again.

        A store that you construct yourself knows no groups. It queues all rows, and warns unless repeats are allowed.

        Args:
            since: The start of the range, as a time or as a duration before now.
            until: The end of the range, in the same form.
            topic: Replay only the rows of this topic.
            group: Replay only to this consumer group.
            allow_repeats: Also send the messages that a group may have handled, dropped or skipped without a record.

        Raises:
            OutboxError: Some messages were held back or could not be sent. The others were sent.
            ConfigurationError: Sent rows are not retained, or an argument is invalid.
        """
        need(isinstance(allow_repeats, bool), "replay: allow_repeats", "True or False", allow_repeats)
        sent_rows = self._sent_rows()

        if self._replay_selectively is not None:
            window = await sent_rows.window(since, until, topic)
            published = await self._replay_selectively(ReplayRequest(window, topic, group, allow_repeats))
            if published is not None:
                return published
            since = window.since
            until = window.until
        else:
            need(group is None, "replay: group", "None unless the store is from app.outbox_store()", group)
            if not allow_repeats:
                logger.warning(UNCHECKED_REPLAY)

        await sent_rows.check()
        await self._sequence.correct(keeps=True)  # a new row must not occupy the position of a replayed one
        replayed = await sent_rows.replay(since, until, topic)
        self._claims.reset()
        return replayed

    async def clean(self, *, limit: int) -> int:
        """See `reliamq.spi.OutboxClaims.clean`."""
        if self._sent is None or not await may_expire_rows():
            return 0
        return await self._sent.clean(limit)

    def _sent_rows(self) -> SentRows:
        if self._sent is None:
            raise ConfigurationError(
                "sent rows are not kept, so there is nothing to replay; set outbox.keep, such as '1d', to keep the "
                "rows that are sent from then on"
            )
        return self._sent


def _permission_probes(tables: OutboxTables) -> Sequence[Update | Delete]:
    """Return a statement for each permission that a relay needs."""
    outbox = tables.message
    lease = tables.lease
    return delete(outbox), update(outbox).values(attempts=outbox.c.attempts), update(lease).values(owner=lease.c.owner)
