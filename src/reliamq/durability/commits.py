"""Verifies that the latest commits of a worker's handlers are still in the database.

The inbox remembers them, and has the queries; see `reliamq.idempotency.commits`.
"""

from __future__ import annotations

import asyncio
import logging

from reliamq.durability.recent_losses import checkpoints_in
from reliamq.durability.reporting import DetectorFailures, LossReporters
from reliamq.parts.data_loss import DatabaseLoss
from reliamq.runtime.errors import summarize_error
from reliamq.runtime.polling import poll
from reliamq.runtime.priority import low_priority
from reliamq.spi import EffectGuard
from reliamq.stores import Databases

__all__ = ["CommitVerifier"]

logger = logging.getLogger("reliamq.checkpoints")

VERIFY_INTERVAL_SECONDS = 1.0
VERIFY_TIMEOUT_SECONDS = 10.0


class CommitVerifier:
    """Reports and records the loss of a commit that went through `guard`, in any tenant's database."""

    def __init__(self, databases: Databases, guard: EffectGuard, reporters: LossReporters) -> None:
        self._databases = databases
        self._guard = guard
        self._reporters = reporters
        self._failures = DetectorFailures(tolerated=2)

    async def run(self) -> None:
        """Verify until cancelled."""
        await poll(self._verify, VERIFY_INTERVAL_SECONDS, initial_delay=VERIFY_INTERVAL_SECONDS)

    async def _verify(self) -> None:
        # One tenant at a time, so that handlers lose at most one connection
        for tenant, inbox in self._databases.inbox_guards(self._guard).items():
            commits = inbox.commits
            if commits is None or not commits.is_due:
                continue

            action = "verify the latest commits" + ("" if tenant is None else f" of tenant '{tenant}'")
            try:
                async with asyncio.timeout(VERIFY_TIMEOUT_SECONDS):
                    with low_priority():
                        loss = await commits.verify()
            except Exception as error:  # the next round tries again
                self._failures.add(action, error)
                continue

            self._failures.discard(action)
            if loss is not None:
                self._reporters.of(tenant).report(loss)
                await self._record(tenant, loss)

    async def _record(self, tenant: str | None, loss: DatabaseLoss) -> None:
        try:
            await (await checkpoints_in(self._databases, tenant)).record_loss(loss)
        except Exception as error:
            logger.warning("cannot record the loss, so saga timeouts may not be held back: %s", summarize_error(error))
