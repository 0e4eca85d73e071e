"""Tells a worker's features whether their database has lost data, even before a monitor has reported it."""

from __future__ import annotations

import logging
from functools import partial
from typing import TYPE_CHECKING

from reliamq.durability.checkpoints import CheckpointMonitor
from reliamq.durability.reporting import LossReporters
from reliamq.runtime.errors import summarize_database_error, summarize_error
from reliamq.spi import ConfigurationError
from reliamq.stores import Databases
from reliamq.stores.lock_table.checkpoint_state import RecordedLoss

if TYPE_CHECKING:  # it loads SQLAlchemy
    from reliamq.stores.lock_table.checkpoints import DatabaseCheckpoints

__all__ = ["LossUndecided", "RecentLosses", "checkpoints_in"]

logger = logging.getLogger("reliamq.checkpoints")


class LossUndecided(Exception):
    """The database may have lost data, and no loss is recorded yet. Ask again soon."""


class RecentLosses:
    """Reads the losses that any process has recorded. It takes no lock, and no connection from the handlers' pool.

    Attributes:
        monitors: The worker's monitors.
        main: The main database, if there is one and it is monitored.
    """

    def __init__(self, databases: Databases, reporters: LossReporters) -> None:
        self.monitors: list[CheckpointMonitor] = []
        self.main: DatabaseCheckpoints | None = None
        self._databases = databases
        self._reporters = reporters

    def restore_points(self) -> dict[str | None, float]:
        """See `LossReporters.restore_points`. This does no I/O, and covers only what this process has noticed."""
        return self._reporters.restore_points()

    async def latest(self, tenant: str | None) -> RecordedLoss | None:
        """Return the latest loss of the main database or a tenant's, or None. Raises LossUndecided."""
        if not self.monitors:
            return None

        try:
            return await self._read(tenant if self._databases.has_tenants else None)
        except LossUndecided:
            raise
        except Exception as error:
            from reliamq.database import lacks_table

            if isinstance(error, ConfigurationError) or lacks_table(error, ""):  # the monitors warn of that
                logger.debug("cannot read the recorded losses: %s", summarize_error(error))
                return None
            raise LossUndecided(f"the checkpoints cannot be read ({summarize_database_error(error)})") from error

    async def _read(self, tenant: str | None) -> RecordedLoss | None:
        from reliamq.durability.checkpoints.outboxes import OutboxCheckpoints

        # The checkpoints come first, because the transaction that advances a lost one also records the loss
        for monitor in self.monitors:
            if await monitor.may_have_unrecorded_loss():
                raise LossUndecided("the database's checkpoints are not verified yet")

        databases = [] if self.main is None else [self.main]
        if tenant is not None:
            database_of = partial(checkpoints_in, self._databases)
            if await OutboxCheckpoints(database_of, self.main, self._reporters).is_behind(tenant):
                raise LossUndecided("the tenant's checkpoint is not verified yet")
            databases.append(await database_of(tenant))

        losses = [loss for database in databases if (loss := await database.read_loss()) is not None]
        return min(losses, key=lambda loss: loss.age_seconds, default=None)


async def checkpoints_in(databases: Databases, tenant: str | None) -> DatabaseCheckpoints:
    """Return the checkpoints next to one outbox."""
    from reliamq.stores.lock_table.checkpoints import DatabaseCheckpoints

    return DatabaseCheckpoints(await databases.engine(tenant), databases.settings.tables)
