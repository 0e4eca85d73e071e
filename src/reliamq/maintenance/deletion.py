"""Deletes expired rows in small transactions, which do not block handlers. Importing this module loads SQLAlchemy."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable

from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.database import lacks_table
from reliamq.maintenance.job import JobRun

__all__ = ["delete_in_batches"]

PAUSE_SECONDS = 0.01
"""The time between two batches, in which handlers get SQLite's write lock."""
BATCH_TIMEOUT_SECONDS = 60.0


async def delete_in_batches(run: JobRun, delete_batch: Callable[[AsyncEngine], Awaitable[int]], size: int) -> None:
    """Call `delete_batch` on each database until it deletes fewer than `size` rows. Tenants are served round-robin."""

    async def delete(engine: AsyncEngine) -> AsyncEngine | None:
        """Return the engine if it may have more expired rows."""
        run.record_progress()
        return engine if await delete_batch(engine) == size else None

    backlog = deque[tuple[str | None, AsyncEngine]]()
    for tenant, result in (await run.databases.for_each(delete)).items():
        if isinstance(result, AsyncEngine):
            backlog.append((tenant, result))
        elif result is not None and not lacks_table(result, ""):  # a new tenant gets its tables with its first message
            run.record_error(result, tenant)

    while backlog:
        tenant, engine = backlog.popleft()
        await asyncio.sleep(PAUSE_SECONDS)
        try:
            async with asyncio.timeout(BATCH_TIMEOUT_SECONDS):
                if await delete(engine):
                    backlog.append((tenant, engine))
        except Exception as error:
            run.record_error(error, tenant)
