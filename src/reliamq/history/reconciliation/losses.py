"""Reads when a worker or a relay last noticed a loss, which tells harmless unknown messages from possibly lost ones."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from math import inf
from typing import Literal

from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.history.storage.sources import RemoteSource, Source, lacks_file
from reliamq.history.tracking.reader import DATABASE_ERRORS
from reliamq.runtime.errors import summarize_error
from reliamq.settings import TableSettings
from reliamq.stores import Databases
from reliamq.stores.history_access import unless_unusable
from reliamq.stores.lock_table.checkpoints import DatabaseCheckpoints

__all__ = ["NoticedLoss", "last_loss_in", "read_losses"]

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


async def read_losses(databases: Databases) -> Sequence[NoticedLoss]:
    """Return the application's recorded losses, newest first. Writes nothing, and raises the error of any database."""
    if not databases.has_outbox:
        return []

    read = partial(_read_times, databases.settings.tables)
    results = dict(await databases.for_each(read))
    if databases.has_tenants and databases.settings.database is not None:
        results[None] = await read(await databases.main_engine("a checkpoint"))

    losses = []
    for tenant, times in results.items():
        if isinstance(times, Exception):
            raise times
        losses += [NoticedLoss(server, datetime.fromtimestamp(at, UTC), tenant) for server, at in times.items()]
    return sorted(losses, key=lambda loss: loss.noticed_at, reverse=True)


async def _read_times(tables: TableSettings, engine: AsyncEngine) -> Mapping[Literal["database", "broker"], float]:
    if not lacks_file(engine.url):
        with unless_unusable():
            return await DatabaseCheckpoints(engine, tables).noticed_losses()
    return {}


async def last_loss_in(sources: Iterable[Source | RemoteSource]) -> float:
    """Return the Unix time of the latest recorded loss: -inf if there is none, and inf if a database is down.

    A dashboard does not offer these records, and the user for another service's database may not be allowed to read
    them. Neither counts as a loss.
    """
    latest = -inf
    for source in sources:
        if not isinstance(source, Source):
            continue

        try:
            with unless_unusable():
                latest = max(latest, await DatabaseCheckpoints(source.engine, source.tables).last_noticed_at())
        except DATABASE_ERRORS as error:
            logger.warning("cannot read whether a loss was noticed: %s", summarize_error(error))
            return inf
    return latest
