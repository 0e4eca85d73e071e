"""Deletes completed instances and their history after their retention, while a worker runs (G7)."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping
from contextlib import AbstractAsyncContextManager
from datetime import timedelta
from functools import partial

from sqlalchemy import delete, select
from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.database import MYSQL, lacks_table, now_seconds
from reliamq.runtime.clock import Clock
from reliamq.runtime.errors import summarize_error
from reliamq.runtime.polling import poll
from reliamq.runtime.tasks import background_tasks
from reliamq.sagas.tables import SagaTables, saga_tables
from reliamq.stores import Databases

__all__ = ["cleaning", "delete_expired"]

logger = logging.getLogger("reliamq.sagas")

BATCH = 200
"""The number of instances per transaction. Small transactions do not block handlers."""
PAUSE_SECONDS = 0.01
"""The time between two batches, in which handlers get SQLite's write lock."""
INTERVAL_SECONDS = 300.0
INITIAL_DELAY_SECONDS = 10.0
"""A worker that has just started has more urgent work."""


def cleaning(
    retentions: Mapping[str, timedelta], databases: Databases, clock: Clock
) -> AbstractAsyncContextManager[object]:
    """Delete expired instances in the background during the block. `retentions` has an entry for each saga's name."""
    step = partial(delete_expired, retentions, databases, clock)
    polling = poll(step, INTERVAL_SECONDS, _log_failure, initial_delay=INITIAL_DELAY_SECONDS)
    return background_tasks(polling, name="reliamq sagas")


async def delete_expired(retentions: Mapping[str, timedelta], databases: Databases, clock: Clock) -> None:
    """Delete the expired instances of these sagas in every database. A tenant's error is only logged."""
    tables = saga_tables(databases.settings.tables)

    for name, retention in retentions.items():
        delete_batch = partial(_delete_batch, tables, name, retention, clock)
        results = await databases.for_each(delete_batch)

        for tenant, result in results.items():
            if isinstance(result, Exception):
                if not lacks_table(result, ""):  # a new tenant gets its tables with its first message
                    _log_failure(result, tenant)
            elif result == BATCH:
                await _delete_rest(databases, tenant, delete_batch)


async def _delete_rest(
    databases: Databases, tenant: str | None, delete_batch: Callable[[AsyncEngine], Awaitable[int]]
) -> None:
    try:
        engine = await databases.engine(tenant)
        async with asyncio.timeout(INTERVAL_SECONDS):  # other tenants and sagas must get their turn
            deleted = BATCH
            while deleted == BATCH:
                await asyncio.sleep(PAUSE_SECONDS)
                deleted = await delete_batch(engine)
    except Exception as error:  # one tenant's failure must not affect the others
        _log_failure(error, tenant)


async def _delete_batch(tables: SagaTables, name: str, retention: timedelta, clock: Clock, engine: AsyncEngine) -> int:
    """Delete up to `BATCH` expired instances with their history, oldest first, and return how many."""
    instance = tables.instance
    step = tables.step
    if engine.dialect.name != "sqlite":  # otherwise MySQL would lock the gaps into which handlers insert
        engine = engine.execution_options(isolation_level="READ COMMITTED")

    async with engine.begin() as connection:
        now = clock.shared(float((await connection.execute(select(now_seconds()))).scalar_one()))
        is_expired = instance.c.completed_at <= now - retention.total_seconds()
        query = select(instance.c.id).where(instance.c.name == name, is_expired)
        for dialect in MYSQL:
            query = query.with_hint(instance, f"FORCE INDEX ({instance.name}_expiry)", dialect)

        # Skipping locked rows lets several workers clean at once, and spares an instance that handles a late message
        query = query.order_by(instance.c.completed_at).limit(BATCH).with_for_update(skip_locked=True)
        ids = list(await connection.scalars(query))
        if ids:
            await connection.execute(delete(step).where(step.c.name == name, step.c.id.in_(ids)))
            await connection.execute(delete(instance).where(instance.c.name == name, instance.c.id.in_(ids)))
    return len(ids)


def _log_failure(error: Exception, tenant: str | None = None) -> None:
    whose = "" if tenant is None else f" of tenant '{tenant}'"
    logger.warning("cannot delete the expired saga instances%s; retrying later: %s", whose, summarize_error(error))
