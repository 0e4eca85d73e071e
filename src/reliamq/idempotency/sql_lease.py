"""Stores leases in a SQL database, for effects that happen elsewhere. Leases expire by the database's clock.

Each effect has one row. A worker locks that row to acquire the lease, so two workers never start the same effect. If
a worker crashes, its lease is no longer renewed, and expires.
"""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager
from datetime import timedelta
from typing import Any

from sqlalchemy import insert, select, update
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine

from reliamq.database import now_seconds
from reliamq.database.safeguards.replication import touched
from reliamq.idempotency.cleaning import TableCleaner
from reliamq.idempotency.renewals import renew_id
from reliamq.idempotency.tables import key_of, lease as leases, next_token, placed
from reliamq.idempotency.versions import retry_on_conflict
from reliamq.settings import DEFAULT_TABLES, TableSettings
from reliamq.spi import LeaseGrant, LeaseState, ProcessedId

__all__ = ["SqlLeaseStore"]

CLOCK_STEP_SECONDS = 60.0
"""A lease that expires this much later than a new one would is shortened, because the clock has stepped back."""


class SqlLeaseStore:
    """Stores the leases and completion records of effects in a SQL database.

    Args:
        engine: The database.
        remember: How long the row of an incomplete effect is kept after its lease expires. It must be at least
            `worker.processed_window`, because fencing tokens must increase while a message can be redelivered (I5).
        tables: The prefix and schema of the table.
    """

    def __init__(
        self, engine: AsyncEngine, *, remember: timedelta = timedelta(days=14), tables: TableSettings = DEFAULT_TABLES
    ) -> None:
        self._engine = engine
        self._remember = remember.total_seconds()
        self._table = placed(leases, tables)
        self._cleaner = TableCleaner(engine, self._table, keep=self._remember)

    async def acquire(self, identity: ProcessedId, *, lease: timedelta) -> LeaseGrant | LeaseState:
        """See `reliamq.spi.IdempotencyStore.acquire`."""
        return await retry_on_conflict(lambda: self._acquire(identity, lease.total_seconds()))

    async def _acquire(self, identity: ProcessedId, seconds: float) -> LeaseGrant | LeaseState:
        table = self._table
        key = key_of(identity)
        deadlines = self._deadlines(seconds)
        query = select(table.c.token, table.c.done, table.c.result, (table.c.until - now_seconds()).label("left"))

        try:
            async with self._begin(is_holder=False) as connection:
                row = (await connection.execute(query.filter_by(**key).with_for_update())).one_or_none()
                if row is None:
                    token = next_token()
                    await connection.execute(insert(table).values(**key, token=token, done=False, **deadlines))
                elif row.done:
                    await self._touch_if_done(connection, identity, row.token)
                    await connection.execute(*renew_id(table, identity, connection.dialect.name, self._remember))
                    return LeaseState(done=True, result=row.result)
                elif row.left > seconds + CLOCK_STEP_SECONDS:  # a live holder renews the shortened lease in time
                    await connection.execute(update(table).filter_by(**key).values(**deadlines))
                    return LeaseState(done=False, busy_seconds=seconds)
                elif row.left > 0:
                    return LeaseState(done=False, busy_seconds=float(row.left))
                else:
                    token = next_token(row.token)
                    await connection.execute(update(table).filter_by(**key).values(token=token, **deadlines))
                return LeaseGrant(identity, token, seconds)
        except IntegrityError:  # another worker has just inserted the row, and holds the lease
            return LeaseState(done=False, busy_seconds=seconds)

    async def extend(self, grant: LeaseGrant, *, lease: timedelta) -> bool:
        """See `reliamq.spi.IdempotencyStore.extend`."""
        return await self._change(grant, **self._deadlines(lease.total_seconds()))

    async def complete(self, grant: LeaseGrant, *, result: bytes | None, keep: timedelta) -> bool:
        """See `reliamq.spi.IdempotencyStore.complete`."""
        expires_at = now_seconds() + keep.total_seconds()
        if await self._change(grant, done=True, result=result, expires_at=expires_at):
            return True

        # The reply to an earlier commit may have been lost, so a repeated call with the same grant returns True too
        async with self._begin(is_holder=True) as connection:
            return await self._touch_if_done(connection, grant.identity, grant.token)

    async def _touch_if_done(self, connection: AsyncConnection, identity: ProcessedId, token: int) -> bool:
        """Return whether an effect is complete. If so, the commit waits until a synchronous standby has the row."""
        table = self._table
        done = update(table).filter_by(**key_of(identity), token=token).where(table.c.done)
        return bool((await connection.execute(done.values(expires_at=touched(table.c.expires_at)))).rowcount)

    async def abandon(self, grant: LeaseGrant) -> None:
        """See `reliamq.spi.IdempotencyStore.abandon`."""
        await self._change(grant, until=0.0)

    async def _change(self, grant: LeaseGrant, **values: Any) -> bool:
        table = self._table
        held = update(table).filter_by(**key_of(grant.identity), token=grant.token).where(table.c.done.is_(False))

        async def change() -> bool:
            async with self._begin(is_holder=True) as connection:
                return bool((await connection.execute(held.values(**values))).rowcount)

        return await retry_on_conflict(change)

    def _begin(self, *, is_holder: bool) -> AbstractAsyncContextManager[AsyncConnection]:
        """Begin a transaction. `is_holder` says whether the caller already has its lease."""
        return self._engine.begin()

    def _deadlines(self, seconds: float) -> dict[str, Any]:
        return {"until": now_seconds() + seconds, "expires_at": now_seconds() + seconds + self._remember}

    async def clean(self, *, limit: int) -> int:
        """See `reliamq.spi.IdempotencyStore.clean`."""
        return await self._cleaner.clean(limit)
