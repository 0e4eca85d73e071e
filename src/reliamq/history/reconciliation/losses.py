"""Reads when a worker or a relay last noticed a loss, which tells harmless unknown messages from possibly lost ones."""

from __future__ import annotations

import logging
from collections.abc import Iterable
from math import inf

from reliamq.history.storage.sources import RemoteSource, Source
from reliamq.history.tracking.reader import DATABASE_ERRORS
from reliamq.runtime.errors import summarize_error
from reliamq.stores.history_access import unless_unusable
from reliamq.stores.lock_table.checkpoints import DatabaseCheckpoints

__all__ = ["last_loss_in"]

logger = logging.getLogger("reliamq.history")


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
