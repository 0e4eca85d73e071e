"""Deletes completed instances and their history after their retention, while a worker runs (G7)."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import timedelta
from functools import partial

from sqlalchemy import delete, select
from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.database import MYSQL, now_seconds
from reliamq.database.access import read_committed
from reliamq.maintenance import JobRun
from reliamq.maintenance.deletion import delete_in_batches
from reliamq.runtime.clock import Clock
from reliamq.sagas.tables import SagaTables, saga_tables

__all__ = ["delete_expired"]


BATCH = 200
"""The number of instances per transaction. Small transactions do not block handlers."""


async def delete_expired(retentions: Mapping[str, timedelta], clock: Clock, run: JobRun) -> None:
    """Delete the expired instances in every database. `retentions` has an entry for each saga's name."""
    tables = saga_tables(run.databases.settings.tables)
    for name, retention in retentions.items():
        await delete_in_batches(run, partial(_delete_batch, tables, name, retention, clock), BATCH)


async def _delete_batch(tables: SagaTables, name: str, retention: timedelta, clock: Clock, engine: AsyncEngine) -> int:
    """Delete up to `BATCH` expired instances with their history, oldest first, and return how many."""
    instance = tables.instance
    step = tables.step
    engine = read_committed(engine)  # otherwise MySQL would lock the gaps into which handlers insert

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
