"""The jobs that delete expired processed ids and leases (I5). Importing this module loads SQLAlchemy."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable

from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.idempotency import SqlLeaseStore, TransactionGuard
from reliamq.idempotency.cleaning import CHUNK, Cleanable, TableCleaner
from reliamq.idempotency.tables import lease, placed, processed
from reliamq.maintenance import JobRun
from reliamq.maintenance.deletion import PAUSE_SECONDS, delete_in_batches
from reliamq.runtime.errors import summarize_error
from reliamq.spi import StoreUnavailable

__all__ = ["clean_inboxes", "clean_lease_store", "clean_lease_table", "require_write_access"]

logger = logging.getLogger("reliamq.idempotency")

RETRY_SECONDS = 60.0


async def clean_inboxes(run: JobRun) -> None:
    """Delete the expired processed ids in every database."""
    settings = run.databases.settings
    table = placed(processed, settings.tables)
    keep = settings.worker.processed_window.total_seconds()

    async def delete_batch(engine: AsyncEngine) -> int:
        return await TableCleaner(engine, table, keep=keep).delete_expired(CHUNK)

    await delete_in_batches(run, delete_batch, CHUNK)


async def clean_lease_table(run: JobRun) -> None:
    """Delete the expired leases in the main database."""
    settings = run.databases.settings
    engine = await run.databases.main_engine('effects="lease"')
    keep = settings.worker.processed_window.total_seconds()
    await _delete_all(run, TableCleaner(engine, placed(lease, settings.tables), keep=keep).delete_expired)


async def clean_lease_store(store: Cleanable, run: JobRun) -> None:
    """Delete the expired leases in a store."""
    await _delete_all(run, lambda limit: store.clean(limit=limit))


async def _delete_all(run: JobRun, delete_batch: Callable[[int], Awaitable[int]]) -> None:
    while await delete_batch(CHUNK) == CHUNK:
        run.record_progress()
        await asyncio.sleep(PAUSE_SECONDS)


async def require_write_access(store: TransactionGuard | SqlLeaseStore) -> None:
    """Wait until a store responds, and raise NotPermitted if handlers could never commit an effect to it."""
    while True:
        try:
            await store.clean(limit=0)  # checks the access, and deletes nothing
            return
        except (SQLAlchemyError, OSError, StoreUnavailable) as error:
            logger.warning("cannot check the access to processed ids; retrying later: %s", summarize_error(error))
        await asyncio.sleep(RETRY_SECONDS)
