"""Connects the protection of the outbox to the application's relays."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from reliamq.extensions import AppContext
from reliamq.maintenance import Job
from reliamq.spi import ConfigurationError
from reliamq.stores import Databases

__all__ = ["OutboxProtection"]


class OutboxProtection:
    """Gives each relay its `RelayAdmission`.

    Attributes:
        is_recorded: False under `reliamq dev`, whose relay never counts as a production relay.
    """

    def __init__(self, app: AppContext) -> None:
        self.is_recorded = True
        self._app = app

    @asynccontextmanager
    async def guarding(self, databases: Databases, jobs: list[Job]) -> AsyncIterator[None]:
        """Let a relay in the block claim rows only while it is admitted, and add the job that renews its record."""
        from reliamq.deployment.relays.admission import RelayAdmission
        from reliamq.outbox.admission import admitted_by

        admission = RelayAdmission(self._app, is_recorded=self.is_recorded)
        if databases.has_outbox:
            jobs.append(admission.job())
        with admitted_by(admission.admit):
            yield

    @asynccontextmanager
    async def opened_for_resending(self) -> AsyncIterator[None]:
        """Open the application for a repair, a replay or a backfill, unless its relay would have to wait."""
        async with self._app.maintenance.databases() as databases:
            if databases.has_outbox:
                from reliamq.deployment.relays.queries import find_unrelated_broker

                if finding := await find_unrelated_broker(self._app, databases):
                    raise ConfigurationError(f"nothing was sent. {finding.why} {finding.fix}")

        async with self._app.opened():
            yield
