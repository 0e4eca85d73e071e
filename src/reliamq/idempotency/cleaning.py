"""Deletes expired processed ids while a worker runs (I5).

Rows are deleted in small chunks, so that handlers are not blocked. A worker refuses to start if ids could expire while
their messages can still be redelivered.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from datetime import timedelta
from functools import partial
from typing import Any, Protocol

import anyio
import anyio.lowlevel
from sqlalchemy import (
    Select,
    String,
    Table,
    any_,
    bindparam,
    delete,
    false,
    func,
    insert,
    literal_column,
    select,
    tuple_,
    update,
)
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.database import MYSQL, now_seconds, permanent_errors
from reliamq.database.safeguards.planner import unindexed, use_indexes
from reliamq.idempotency.renewals import renewed_expiry
from reliamq.runtime.polling import poll
from reliamq.runtime.text import describe_duration
from reliamq.settings.durations import as_setting
from reliamq.spi import ConfigurationError, StoreUnavailable

__all__ = ["Cleanable", "TableCleaner", "check_window", "run_cleaning"]

logger = logging.getLogger("reliamq.idempotency")
CHUNK = 500
GRACE_SECONDS = 3600


class Cleanable(Protocol):
    """A store of processed ids that expire."""

    async def clean(self, *, limit: int) -> int:
        """Delete up to `limit` expired processed ids, and return how many."""
        ...


async def run_cleaning(stores: Sequence[Cleanable], *, every: timedelta, stop: anyio.Event) -> None:
    """Delete expired processed ids from `stores`, at intervals of `every`, until `stop` is set."""
    await poll(partial(_clean_all, stores), every.total_seconds(), stop=stop)


async def _clean_all(stores: Sequence[Cleanable]) -> None:
    for store in stores:
        try:
            while await store.clean(limit=CHUNK) == CHUNK:
                await anyio.lowlevel.checkpoint()  # lets handlers run
        except (SQLAlchemyError, OSError, StoreUnavailable) as error:
            logger.warning("cannot delete expired processed ids; retrying later: %s", error)


class TableCleaner:
    """Deletes expired rows from the table of processed ids, or from the table of leases.

    Args:
        engine: The database.
        table: The table.
        keep: For how many seconds rows are kept.
    """

    def __init__(self, engine: AsyncEngine, table: Table, *, keep: float) -> None:
        self._engine = engine
        self._table = table
        self._keep = keep
        self._writable = False

    async def clean(self, limit: int) -> int:
        """Delete up to `limit` expired rows, and return how many. The first call also checks the write access."""
        table = self._table

        # A worker that may not write to the table could commit no effect, so the first call raises NotPermitted
        if not self._writable:
            required = [column for column in table.columns if not column.nullable]
            insert_nothing = insert(table).from_select(required, select(*required).where(false()))
            with permanent_errors(self._engine.url):
                async with self._engine.begin() as connection:
                    await connection.execute(insert_nothing)
            self._writable = True

        return await self.delete_expired(limit) if limit else 0

    async def delete_expired(self, limit: int) -> int:
        """Delete up to `limit` expired rows, oldest first, and return how many."""
        table = self._table
        key = list(table.primary_key)
        expires_at = table.c.expires_at

        # Rows do not age while the system is shut down, or for an hour after it restarts, because the broker may still
        # redeliver the last messages from before the shutdown
        is_past_grace = expires_at <= now_seconds() + self._keep - GRACE_SECONDS
        newest = select(expires_at).where(is_past_grace).order_by(expires_at.desc()).limit(1).correlate(None)
        last_activity = newest.scalar_subquery() - self._keep
        is_expired = (expires_at <= now_seconds()) & (expires_at <= last_activity)
        oldest = select(*key).where(is_expired).order_by(expires_at).limit(limit)
        while await self._apply_renewals(oldest):
            await anyio.lowlevel.checkpoint()

        # Skipping locked rows lets several workers clean at once. The lock keeps a lease from being renewed.
        expired = oldest.where(renewed_expiry(table, table) <= expires_at).with_for_update(skip_locked=True)

        async with self._engine.begin() as connection:
            if connection.dialect.name == "postgresql":  # which may read a group's whole inbox for a list of keys
                await use_indexes(connection)
                address = literal_column("ctid", String)
                addresses = expired.with_only_columns(address).correlate(None).scalar_subquery()
                # The expiry is checked again, because the partitions of a table have the same addresses
                is_old = unindexed(expires_at) <= func.least(now_seconds(), last_activity)
                removal = delete(table).where(address == any_(func.array(addresses)), is_old)
                return (await connection.execute(removal)).rowcount

            rows = (await connection.execute(expired)).all()
            if 0 < len(rows) < limit and connection.dialect.name in MYSQL:
                # For a list of keys, the server scans a small table, and waits for the rows of running handlers
                one_row = delete(table).where(*(column == bindparam(column.name) for column in key))
                await connection.execute(one_row, [row._asdict() for row in rows])
            elif rows:
                await connection.execute(delete(table).where(tuple_(*key).in_([tuple(row) for row in rows])))
        return len(rows)

    async def _apply_renewals(self, candidates: Select[Any]) -> bool:
        """Postpone the expiry of those of the rows that have a renewal, and return whether there were any."""
        table = self._table
        rows = candidates.add_columns(table.c.expires_at).subquery()
        renewed = renewed_expiry(table, rows)
        key = [rows.c[column.name].label(f"the_{column.name}") for column in table.primary_key]
        query = select(*key, renewed.label("renewed")).where(renewed > rows.c.expires_at).order_by(*key)
        change = update(table).where(*(column == bindparam(f"the_{column.name}") for column in table.primary_key))

        async with self._engine.begin() as connection:
            await use_indexes(connection)
            found = [row._asdict() for row in await connection.execute(query)]
            if found:
                await connection.execute(change.values(expires_at=bindparam("renewed")), found)
        return bool(found)


def check_window(keep: timedelta, longest_retry: timedelta, replay_horizon: timedelta) -> None:
    """Check that no message can be redelivered after its processed id has expired (I5).

    Args:
        keep: How long processed ids are kept.
        longest_retry: The time from the first attempt to the last.
        replay_horizon: How old a dead letter may be when it is replayed.

    Raises:
        ConfigurationError: `keep` is too short.
    """
    needed = longest_retry + replay_horizon
    if keep < needed:
        raise ConfigurationError(
            f"worker.processed_window is {describe_duration(keep)}, but retries may take "
            f"{describe_duration(longest_retry)} and dead letters may be replayed for "
            f"{describe_duration(replay_horizon)} after that: a message could take effect twice. "
            f"Set it to at least {as_setting(needed)}"
        )
