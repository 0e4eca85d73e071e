"""Keeps the service of a running process up to date, because an upgrade of PostgreSQL changes its database's id."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable
from dataclasses import replace
from math import inf

from reliamq.deployment.registry.entries import Registration, Service
from reliamq.deployment.registry.service import TIMEOUT_SECONDS, identify_service, read_service_from, share_origin
from reliamq.deployment.registry.snapshot import Observed
from reliamq.runtime.errors import summarize_error
from reliamq.runtime.priority import low_priority
from reliamq.settings import Settings
from reliamq.stores import Databases

__all__ = ["ServiceIdentity", "with_current_id"]

logger = logging.getLogger("reliamq.deployment")

FRESH_SECONDS = 3.0
STALE_SECONDS = FRESH_SECONDS + TIMEOUT_SECONDS + 1.0
"""For this long after a move, a heartbeat may still have the former id."""
SLOW_TIMEOUT_SECONDS = 30.0


class ServiceIdentity:
    """Caches the service of an application for its heartbeats. Its methods raise no database error.

    Attributes:
        is_unverified: Whether the latest `refresh` has failed or is still running, so that the id may be outdated.
    """

    def __init__(self, get_settings: Callable[[], Settings], create_databases: Callable[[], Databases]) -> None:
        self._get_settings = get_settings
        self._create_databases = create_databases
        self._service: Service | None = None
        self._server_started_at: object = None
        self._read_at = -inf
        self.is_unverified = False

    def reset(self) -> None:
        """Forget the service, because the settings may have changed."""
        self._service = None
        self._server_started_at = None
        self.is_unverified = False

    async def get(self, seconds: float | None = None) -> Service:
        """Return the service. Its database's id is empty until that has been reachable."""
        if self._service is not None:
            return self._service

        async with self._create_databases() as databases:  # routes do not use the engine of maintenance jobs
            service = await identify_service(databases, seconds=seconds)
        if service.database_id or self._get_settings().database is None:
            self._service = service
            self._read_at = time.monotonic()
        return service

    async def retry(self) -> None:
        """Repeat a failed `get` with the time that a slow database needs. No heartbeat waits for this."""
        await self.get(SLOW_TIMEOUT_SECONDS)

    async def refresh(self) -> bool:
        """Read the id again if PostgreSQL has restarted or was replaced, and return whether it has changed."""
        known = self._service
        url = self._get_settings().database or ""
        if known is None or not url.startswith("postgres") or time.monotonic() < self._read_at + FRESH_SECONDS:
            return False

        self._read_at = time.monotonic()
        self.is_unverified = True
        try:
            async with asyncio.timeout(SLOW_TIMEOUT_SECONDS):
                with low_priority():
                    await self._read_after_restart(url)
        except Exception as error:  # whatever needs the database reports its outage
            logger.debug("cannot identify the database again: %s", summarize_error(error))
        else:
            self.is_unverified = False
        return self._service != known

    async def _read_after_restart(self, url: str) -> None:
        from reliamq.database.pools import shared_engines  # it loads SQLAlchemy

        async with shared_engines.use(url) as shared:
            async with shared.engine.connect() as connection:
                started_at = (await connection.exec_driver_sql("SELECT pg_postmaster_start_time()")).scalar()

            if started_at != self._server_started_at:
                self._service = await read_service_from(shared.engine, self._get_settings(), may_write=True)
                self._server_started_at = started_at


def with_current_id(entry: Observed[Registration], own: Service) -> Registration:
    """Return a registration, with the id of `own` if its id may date from before that database moved to its server."""
    registration = entry.value
    seconds = inf if registration.is_id_unverified else STALE_SECONDS
    if entry.written_at - own.moved_at < seconds and share_origin(registration.database_id, own.database_id):
        return replace(registration, database_id=own.database_id)
    return registration
