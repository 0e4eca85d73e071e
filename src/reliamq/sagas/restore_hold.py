"""Holds timeouts back after the database has lost data.

A timeout that a lost step had cancelled is pending again, and may be overdue. It must not run before the repair has
repeated that step.
"""

from __future__ import annotations

import logging
from datetime import timedelta

from reliamq.consuming.postponed import Postponed
from reliamq.durability.recent_losses import LossUndecided, RecentLosses
from reliamq.parts.data_loss import REPAIR_COMMAND
from reliamq.runtime.clock import Clock
from reliamq.runtime.outage_log import OutageLog
from reliamq.sagas.waiting import WaitTimers
from reliamq.spi import Message
from reliamq.topics.tenant import TENANT_HEADER

__all__ = ["RestoreHold"]

logger = logging.getLogger("reliamq.sagas")

GRACE = timedelta(minutes=10)
MAX_DELAY_SECONDS = 15.0
"""Short enough for a blocking retry. On RabbitMQ, a longer delay would keep reconciliation from proving a loss."""
HELD = (
    "saga '%s': after the loss of data, timeouts that were set before it are held back for %.0f s more, because a lost "
    "step may have cancelled them. Unless reconcile.repair is on, run '%s' in that time, in each publishing application"
)


class RestoreHold:
    """Decides whether the due timeouts of one saga must wait."""

    def __init__(self, name: str, losses: RecentLosses, clock: Clock) -> None:
        self._name = name
        self._losses = losses
        self._clock = clock
        self._timers = WaitTimers(GRACE, MAX_DELAY_SECONDS)  # they end a wait even if the database's clock steps back
        self._log = OutageLog(logger)

    async def postponement(self, message: Message) -> Postponed | None:
        """Return the error that postpones a timeout if it is still pending, or None if it may run."""
        try:
            loss = await self._losses.latest(message.headers.get(TENANT_HEADER))
        except LossUndecided as error:
            postponed = self._postpone(message, str(error))
            if postponed is not None and postponed.delay.total_seconds() >= MAX_DELAY_SECONDS:  # a short wait is normal
                self._log.warning("saga '%s': timeouts are held back, because %s", self._name, error)
            return postponed

        if loss is None or loss.age_seconds >= GRACE.total_seconds() or message.time.timestamp() > loss.restored_before:
            return None

        self._log.warning(HELD, self._name, GRACE.total_seconds() - loss.age_seconds, REPAIR_COMMAND, key=HELD)
        return self._postpone(message, "the database has lost data, and a lost step may have cancelled this timeout")

    def _postpone(self, message: Message, reason: str) -> Postponed | None:
        seconds = self._timers.next_delay(message.id, self._clock.monotonic())
        return None if seconds is None else Postponed(seconds, reason)
