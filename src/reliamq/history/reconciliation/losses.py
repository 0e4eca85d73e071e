"""Reads when a worker or a relay last noticed a loss, which tells harmless unknown messages from possibly lost ones."""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from math import inf
from typing import Literal

from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.history.storage.sources import lacks_file
from reliamq.history.tracking.reader import DATABASE_ERRORS
from reliamq.history.tracking.tracker import Tracker
from reliamq.runtime.errors import summarize_error
from reliamq.settings import TableSettings
from reliamq.stores import Databases
from reliamq.stores.history_access import unless_unusable
from reliamq.stores.lock_table.checkpoints import DatabaseCheckpoints

__all__ = ["NoticedLoss", "last_loss_in", "read_last_loss", "read_losses"]

logger = logging.getLogger("reliamq.history")


@dataclass(frozen=True, slots=True)
class NoticedLoss:
    """The latest loss of one server.

    Attributes:
        server: What has lost data.
        noticed_at: When a worker or a relay noticed it, by the clock of the database.
        tenant: The tenant whose database has the record, or None for the main database.
    """

    server: Literal["database", "broker"]
    noticed_at: datetime
    tenant: str | None = None


async def read_losses(databases: Databases) -> AsyncIterator[NoticedLoss]:
    """Yield the application's recorded losses. A database's error is raised last, so that it hides no other's loss."""
    if not databases.has_outbox:
        return

    read = partial(_read_times, databases.settings.tables)
    results = dict(await databases.for_each(read))
    if databases.has_tenants and databases.settings.database is not None:
        try:
            results[None] = await read(await databases.main_engine("a checkpoint"))
        except DATABASE_ERRORS as error:
            results[None] = error

    errors = []
    for tenant, times in results.items():
        if isinstance(times, Exception):
            errors.append(times)
        else:
            for server, at in times.items():
                yield NoticedLoss(server, datetime.fromtimestamp(at, UTC), tenant)

    if errors:
        raise errors[0]


async def read_last_loss(databases: Databases, tenant: str | None) -> float | None:
    """Return the Unix time of the latest loss that concerns one inbox of the application, or None."""
    engines = [await databases.engine(tenant)]
    if tenant is not None and databases.settings.database is not None:  # it has the losses of brokers
        engines.append(await databases.main_engine("a checkpoint"))

    times = [at for engine in engines for at in (await _read_times(databases.settings.tables, engine)).values()]
    return max(times, default=None)


async def _read_times(tables: TableSettings, engine: AsyncEngine) -> Mapping[Literal["database", "broker"], float]:
    if not lacks_file(engine.url):
        with unless_unusable():
            return await DatabaseCheckpoints(engine, tables).noticed_losses()
    return {}


async def last_loss_in(tracker: Tracker, tenant: str | None) -> float:
    """Return the Unix time of the latest loss that a readable service has noticed: -inf if none, inf after an error.

    A dashboard of version 0.3 does not offer these records, and the user for another service's database may not be
    allowed to read them. Neither counts as a loss.
    """
    try:
        readers = [reader for reader in await tracker.loss_readers(tenant) if reader.problem is None]
        times = [await reader.last_loss_at() for reader in readers]
    except DATABASE_ERRORS as error:
        logger.warning("cannot read whether a loss was noticed: %s", summarize_error(error))
        return inf

    if any(reader.problem is not None for reader in readers):
        return inf
    return max(filter(None, times), default=-inf)
