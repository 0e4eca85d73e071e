"""Reads which services and processes are registered on this application's brokers."""

from __future__ import annotations

import logging
from dataclasses import dataclass

from reliamq.app import Reliamq, databases_of
from reliamq.brokers import brokers_of
from reliamq.deployment.registry.processes import RegisteredService, read_registered_services
from reliamq.deployment.registry.service import identify_service, share_origin
from reliamq.deployment.registry.sessions import has_metadata
from reliamq.monitoring.summary import ProcessSummary
from reliamq.spi import ReliamqError
from reliamq.ui.background import describe_cause, with_timeout

__all__ = ["Registrations", "read_registry", "summarize_processes"]

logger = logging.getLogger("reliamq.ui")


@dataclass(frozen=True, slots=True)
class Registrations:
    """The id of this service's database, and the registered services, which are None if they cannot be read."""

    database_id: str = ""
    services: list[RegisteredService] | None = None

    def processes_of(self, name: str) -> list[ProcessSummary] | None:
        """Return the live processes of this service, but not those of another one with the same name."""
        if self.services is None:
            return None

        own = [entry for entry in self.services if entry.name == name and self._may_be_own(entry.database_id)]
        return [process for entry in own for process in summarize_processes(entry)]

    def _may_be_own(self, database_id: str) -> bool:
        return not (database_id and self.database_id) or share_origin(database_id, self.database_id)


async def read_registry(app: Reliamq) -> Registrations:
    async with databases_of(app) as databases:
        service = await identify_service(databases, may_write=False)
    if not any(map(has_metadata, brokers_of(app.backend).backends())):
        return Registrations(service.database_id)

    try:
        return Registrations(service.database_id, await with_timeout(read_registered_services(app.backend)))
    except (ReliamqError, OSError) as error:  # the lag reports an outage, and the audit a missing permission
        logger.debug("cannot list the processes: %s", describe_cause(error))
        return Registrations(service.database_id)


def summarize_processes(entry: RegisteredService) -> list[ProcessSummary]:
    return [ProcessSummary(process.name, list(process.roles), process.version) for process in entry.processes]
