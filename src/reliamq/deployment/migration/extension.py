"""Connects the routes of topics, and the migration between two brokers, to an application."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from dataclasses import replace
from typing import cast

from reliamq.brokers import brokers_of
from reliamq.deployment.migration.backend import MigratingBackend
from reliamq.deployment.migration.gate import open_gate, open_migrating_gate
from reliamq.deployment.migration.routing import require_distinct
from reliamq.deployment.registry.extension import RegistryExtension
from reliamq.deployment.registry.sessions import has_metadata
from reliamq.extensions import AppContext, Extension, WorkerContext
from reliamq.monitoring import Status
from reliamq.runtime.tasks import background_tasks
from reliamq.runtime.waits import Reason, Waits
from reliamq.settings import Settings
from reliamq.spi import Backend, BrokerUnavailable, KnowsIdentity, Publisher
from reliamq.stores import Databases
lazy from reliamq.deployment.migration.coordinator import Coordinator
lazy from reliamq.deployment.migration.progress import read_progress
lazy from reliamq.deployment.migration.supervision import Supervisor

__all__ = ["MigrationExtension"]

logger = logging.getLogger("reliamq.deployment")

FIRST_READ_SECONDS = 5.0
MOVED = "topic '{}': it is on another broker"


class MigrationExtension(Extension):
    """Makes every process follow the routes of its topics, and lets workers and relays advance a migration."""

    def __init__(self, app: AppContext, registry: RegistryExtension) -> None:
        self._app = app
        self._registry = registry

    def _find_migration(self) -> MigratingBackend | None:
        backends = brokers_of(self._app.get_backend()).backends()
        return next((backend for backend in backends if isinstance(backend, MigratingBackend)), None)

    def check_settings(self, settings: Settings) -> None:
        if settings.previous_broker is not None and (migration := self._find_migration()) is not None:
            for broker in migration.brokers:
                broker.durability_check.reset()

    async def require_distinct_brokers(self) -> None:
        """Raise ConfigurationError if the settings `broker` and `previous_broker` lead to the same broker."""
        if (migration := self._find_migration()) is None:
            return

        try:
            async with asyncio.timeout(FIRST_READ_SECONDS):
                identities = [await cast("KnowsIdentity", member).read_identity() for member in migration.members]
        except (BrokerUnavailable, TimeoutError) as error:  # they are compared again before a topic gets a route
            logger.debug("cannot compare the identities of the brokers yet: %s", error)
        else:
            require_distinct(*identities)

    def open_publisher(self, backend: Backend) -> AbstractAsyncContextManager[Publisher] | None:
        return self._open_gate(backend) if has_metadata(backend) else None

    @asynccontextmanager
    async def _open_gate(self, backend: Backend) -> AsyncIterator[Publisher]:
        async with self._registry.sessions.use(backend) as session:
            session.usage.topics.update(self._registry.topics_on(backend))
            if isinstance(backend, MigratingBackend):
                opening = open_migrating_gate(session, backend.brokers)
            else:
                opening = open_gate(session, backend)

            async with opening as gate:
                yield gate

    @asynccontextmanager
    async def following_routes(self, waits: Waits, worker: WorkerContext | None) -> AsyncIterator[None]:
        """Supervise the routes of a registered worker or relay, and advance a migration, during the block.

        Args:
            waits: The waits of the process.
            worker: The worker, or None for a relay.
        """
        resubscribe = None if worker is None else worker.resubscribe
        async with self._registry.use_all() as sessions, AsyncExitStack() as stack:
            supervisors = [Supervisor(session, resubscribe) for _, session in sessions]

            def report_moved_topics() -> None:
                moved = [MOVED.format(topic) for supervisor in supervisors for topic in supervisor.moved_topics()]
                waits.update(Reason.TOPIC_MOVED, applies=bool(moved), detail="; ".join(moved))

            coordinators = []
            for backend, session in sessions:
                stack.enter_context(session.observed_by(report_moved_topics))
                if isinstance(backend, MigratingBackend):
                    specs = {spec.name: spec for spec in backend.specs_for(backend.brokers[0])}
                    coordinators.append(Coordinator(session, backend.brokers[0], specs))

            work = [supervisor.run() for supervisor in supervisors] + [each.run() for each in coordinators]
            async with background_tasks(*work, name="reliamq migration"):
                yield

    async def status(self, status: Status, databases: Databases) -> Status:
        if (migration := self._find_migration()) is None:
            return status

        target, source = migration.members
        return replace(status, migration=await read_progress(target, source, self._registry.topics_on(migration)))
