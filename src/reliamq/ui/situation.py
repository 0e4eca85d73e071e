"""Connects the overview of this service with the view of the whole system."""

from __future__ import annotations

from dataclasses import replace

from pydantic import Field

from reliamq.deployment.registry.service import service_name
from reliamq.history.storage.remote.protocol import EvidenceAnswer, SummaryQuery
from reliamq.settings import Settings
from reliamq.ui.background import BackgroundTasks
from reliamq.ui.overview import Overview, OverviewPoller
from reliamq.ui.params import Params
from reliamq.ui.service_summary import summarize_service
from reliamq.ui.system.assembly import assemble
from reliamq.ui.system.inventory import KnownService, list_services
from reliamq.ui.system.peers import PeerReader, request_summary, summary_answer

__all__ = ["SituationReader", "SystemParams"]

PEER_WAIT_SECONDS = 1.5
"""How long a page waits for other services. A later answer appears when the page refreshes itself."""
OVERVIEW_WAIT_SECONDS = 0.2


class SystemParams(Params):
    service: str = Field(default="", description="Only this service and its neighbors.")


class SituationReader:
    """Combines the results of the poller with the summaries of the other services."""

    def __init__(self, settings: Settings, poller: OverviewPoller, background: BackgroundTasks) -> None:
        self._settings = settings
        self._poller = poller
        self._peers = PeerReader(settings.services, service_name(settings), background)

    async def services(self, wait_seconds: float = PEER_WAIT_SECONDS) -> list[KnownService]:
        """Return all services. Those that do not answer in time have no summary."""
        peers = await self._peers.read(wait_seconds)
        own = await summarize_service(self._settings, self._poller)
        return list_services(own, peers, self._poller.registry().services or ())

    async def overview(self) -> Overview:
        """Return the overview, with this service's problems and the losses that concern it."""
        system = assemble(await self.services(PEER_WAIT_SECONDS if self._poller.losses() else OVERVIEW_WAIT_SECONDS))
        overview = await self._poller.overview()
        name = overview.service
        return replace(
            overview,
            problems=[problem for problem in system.problems if problem.service == name],
            losses=[loss for loss in system.losses if loss.is_open or name in loss.services],
            troubled_services=[
                service.name
                for service in system.services
                if service.level in ("critical", "warning") and not service.is_local
            ],
        )

    async def answer(self, query: SummaryQuery) -> EvidenceAnswer:
        """Answer another service from memory, or pass its query on."""
        if query.path:
            return await request_summary(self._settings.services, query.path)
        return summary_answer(await summarize_service(self._settings, self._poller))
