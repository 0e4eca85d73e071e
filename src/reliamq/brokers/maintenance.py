"""Connects the broker clients of maintenance jobs at startup, instead of in whichever job needs them first."""

from __future__ import annotations

import logging
from typing import Protocol, runtime_checkable

from reliamq.brokers.composite import members_of
from reliamq.brokers.contract import Brokers
from reliamq.runtime.errors import summarize_error
from reliamq.runtime.tasks import gather_results

__all__ = ["connect_maintenance_clients"]

logger = logging.getLogger("reliamq.backends")


@runtime_checkable
class HasMaintenanceClient(Protocol):
    """A backend that needs additional connections for maintenance jobs."""

    async def connect_maintenance_client(self) -> None:
        """Open them in the active `reliamq.runtime.client_cache.ClientCache`."""


async def connect_maintenance_clients(brokers: Brokers) -> None:
    """Try once to connect to each broker, including the previous one of a migration."""
    members = [member for backend in brokers.backends() for member in members_of(backend)]
    attempts = [member.connect_maintenance_client() for member in members if isinstance(member, HasMaintenanceClient)]

    for error in await gather_results(attempts):
        if error is not None:  # the first job tries again, and reports its failure
            logger.debug("cannot connect for maintenance yet: %s", summarize_error(error))
