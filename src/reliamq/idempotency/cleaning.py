"""Removes expired processed ids while a worker runs (I5).

Few ids are removed at a time, so that handlers do not wait.  If ids would expire while their messages can still come
again, the worker does not start.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from datetime import timedelta
from typing import Protocol

import anyio
import anyio.lowlevel
from sqlalchemy import Table, delete, false, func, insert, select, tuple_
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.database import lasting_faults, now_seconds
from reliamq.spi import ConfigurationError, StoreUnavailable

__all__ = ["Cleanable", "Marks", "check_window", "run_cleaning"]

logger = logging.getLogger("reliamq.idempotency")
CHUNK, GRACE_SECONDS = 500, 3600


class Cleanable(Protocol):
    """A store of processed ids, which expire."""

    async def clean(self, *, limit: int) -> int:
        """Remove up to `limit` expired processed ids, and return how many."""
        ...


async def run_cleaning(stores: Sequence[Cleanable], *, every: timedelta, stop: anyio.Event) -> None:
    """Remove expired processed ids from `stores`, once per `every`, until `stop` is set."""
    while not stop.is_set():
        for store in stores:
            try:
                while await store.clean(limit=CHUNK) == CHUNK:
                    await anyio.lowlevel.checkpoint()  # handlers come first
            except (SQLAlchemyError, OSError, StoreUnavailable) as error:  # the next round tries again
                logger.warning("cleaning up processed ids waits: %s", error)
        with anyio.move_on_after(every.total_seconds()):
            await stop.wait()


class Marks:
    """Removes expired rows from one table: that of processed ids, or that of leases.

    keep: for how many seconds rows are kept.
    """

    def __init__(self, engine: AsyncEngine, table: Table, *, keep: float) -> None:
        self._engine, self._table, self._keep, self._writable = engine, table, keep, False

    async def clean(self, limit: int) -> int:
        """Remove up to `limit` expired rows, oldest first, and return how many."""
        table = self._table
        # A worker that may not write these ids could commit no effect, so its first call raises NotPermitted
        if not self._writable:
            nothing = insert(table).from_select(table.columns.keys(), select(table).where(false()))
            with lasting_faults(self._engine.url):
                async with self._engine.begin() as connection:
                    await connection.execute(nothing)
            self._writable = True
        key, expires_at = list(table.primary_key), table.c.expires_at
        # While the system is switched off, and for an hour after that, the ids do not age: the broker may still deliver
        # what it was doing last
        old = expires_at <= now_seconds() + self._keep - GRACE_SECONDS
        worked_until = select(func.max(expires_at)).where(old).scalar_subquery() - self._keep
        over = (expires_at <= now_seconds()) & (expires_at <= worked_until)
        expired = select(*key).where(over).order_by(expires_at).limit(limit)
        async with self._engine.begin() as connection:
            # Locked rows are left out, so that several workers can clean at once; a lease cannot be renewed meanwhile
            rows = [tuple(row) for row in await connection.execute(expired.with_for_update(skip_locked=True))]
            if rows:
                await connection.execute(delete(table).where(tuple_(*key).in_(rows)))
        return len(rows)


def check_window(keep: timedelta, longest_retry: timedelta, replay_horizon: timedelta) -> None:
    """Raise ConfigurationError if a message could come back after its processed id has expired (I5).

    keep: how long these ids are kept.  longest_retry: the time from the first attempt to the last.
    replay_horizon: how old a dead letter may be when it is replayed.
    """
    needed = longest_retry + replay_horizon
    if keep < needed:
        raise ConfigurationError(
            f"worker.processed_window is {keep}, but retries may take {longest_retry} and dead letters may be "
            f"replayed for {replay_horizon} after that: a message could take effect twice. Set it to at least {needed}"
        )
