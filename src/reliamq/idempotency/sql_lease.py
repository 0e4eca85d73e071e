"""Keeps leases in a SQL database, for effects that happen elsewhere.  The database's clock decides when a lease ends.

Each effect has one row.  A worker locks this row to take the lease, so that two workers never both start.  If a worker
crashes, nobody renews its lease, and the lease ends.
"""

from __future__ import annotations

from datetime import timedelta
from typing import Any

from sqlalchemy import insert, select, update
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine

from reliamq.database import now_seconds
from reliamq.database.replication import touched
from reliamq.idempotency.cleaning import TableCleaner
from reliamq.idempotency.tables import key_of, lease as leases, next_token, placed
from reliamq.idempotency.versions import retry_on_conflict
from reliamq.settings import DEFAULT_TABLES, TableSettings
from reliamq.spi import LeaseGrant, LeaseState, ProcessedId

__all__ = ["SqlLeaseStore"]

CLOCK_STEP_SECONDS = 60.0
"""A lease that ends this much later than a new one would is shortened, because the clock has stepped back."""


class SqlLeaseStore:
    """Keeps the leases of effects, and the marks that they are done, in a SQL database.

    remember: how long the row of an unfinished effect is kept after its lease ends.  tables: prefix and schema.
    """

    def __init__(
        self, engine: AsyncEngine, *, remember: timedelta = timedelta(days=14), tables: TableSettings = DEFAULT_TABLES
    ) -> None:
        # At least `worker.processed_window`: an effect's tokens must grow while its message can come again (I5)
        self._engine, self._remember = engine, remember.total_seconds()
        self._table = placed(leases, tables)
        self._cleaner = TableCleaner(engine, self._table, keep=self._remember)

    async def acquire(self, identity: ProcessedId, *, lease: timedelta) -> LeaseGrant | LeaseState:
        """See `reliamq.spi.IdempotencyStore.acquire`."""
        return await retry_on_conflict(lambda: self._acquire(identity, lease.total_seconds()))

    async def _acquire(self, identity: ProcessedId, seconds: float) -> LeaseGrant | LeaseState:
        table, key, running = self._table, key_of(identity), self._running(seconds)
        query = select(table.c.token, table.c.done, table.c.result, (table.c.until - now_seconds()).label("left"))
        try:
            async with self._engine.begin() as connection:
                row = (await connection.execute(query.filter_by(**key).with_for_update())).one_or_none()
                if row is None:
                    token = next_token()
                    await connection.execute(insert(table).values(**key, token=token, done=False, **running))
                elif row.done:
                    await self._touch_if_done(connection, identity, row.token)
                    return LeaseState(done=True, result=row.result)
                elif row.left > seconds + CLOCK_STEP_SECONDS:  # an owner that is alive renews it in time
                    await connection.execute(update(table).filter_by(**key).values(**running))
                    return LeaseState(done=False, busy_seconds=seconds)
                elif row.left > 0:
                    return LeaseState(done=False, busy_seconds=float(row.left))
                else:
                    token = next_token(row.token)
                    await connection.execute(update(table).filter_by(**key).values(token=token, **running))
                return LeaseGrant(identity, token, seconds)
        except IntegrityError:  # another worker has just inserted the row and has the lease
            return LeaseState(done=False, busy_seconds=seconds)

    async def extend(self, grant: LeaseGrant, *, lease: timedelta) -> bool:
        """See `reliamq.spi.IdempotencyStore.extend`."""
        return await self._change(grant, **self._running(lease.total_seconds()))

    async def complete(self, grant: LeaseGrant, *, result: bytes | None, keep: timedelta) -> bool:
        """See `reliamq.spi.IdempotencyStore.complete`."""
        expires_at = now_seconds() + keep.total_seconds()
        if await self._change(grant, done=True, result=result, expires_at=expires_at):
            return True
        # The answer to a first commit may have been lost, so a second call with the same grant returns True too
        async with self._engine.begin() as connection:
            return await self._touch_if_done(connection, grant.identity, grant.token)

    async def _touch_if_done(self, connection: AsyncConnection, identity: ProcessedId, token: int) -> bool:
        """Return whether an effect is done.  If so, the commit waits until a synchronous standby knows that too."""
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
            async with self._engine.begin() as connection:
                return bool((await connection.execute(held.values(**values))).rowcount)

        return await retry_on_conflict(change)

    def _running(self, seconds: float) -> dict[str, Any]:
        return {"until": now_seconds() + seconds, "expires_at": now_seconds() + seconds + self._remember}

    async def clean(self, *, limit: int) -> int:
        """See `reliamq.spi.IdempotencyStore.clean`."""
        return await self._cleaner.clean(limit)
