"""Connects the routes of topics, and the migration between two brokers, to an application."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from dataclasses import replace
from typing import cast

import anyio

from reliamq.brokers import Brokers, brokers_of
from reliamq.deployment.migration.admission import GroupAdmission
from reliamq.deployment.migration.backend import MigratingBackend
from reliamq.deployment.migration.coordinator import Coordinator
from reliamq.deployment.migration.gate import open_gate, open_migrating_gate
from reliamq.deployment.migration.progress import read_progress
from reliamq.deployment.migration.routing import require_distinct
from reliamq.deployment.migration.supervision import Supervisor
from reliamq.deployment.registry.identity import ServiceIdentity
from reliamq.deployment.registry.sessions import MetadataSessions, Session, has_metadata
from reliamq.extensions import AppContext, Extension, WorkerContext
from reliamq.monitoring import Status
from reliamq.runtime.tasks import background_tasks, gather_results
from reliamq.settings import Settings
from reliamq.spi import Backend, BrokerUnavailable, KnowsIdentity, Publisher
from reliamq.stores import Databases

__all__ = ["MigrationExtension"]

logger = logging.getLogger("reliamq.deployment")

FIRST_READ_SECONDS = 5.0


class MigrationExtension(Extension):
    """Makes every process follow the routes of its topics, and lets workers and relays advance a migration."""

    def __init__(self, app: AppContext) -> None:
        self._app = app
        self._identity = ServiceIdentity(app.get_settings, app.create_databases)
        self.sessions = MetadataSessions(self._identity, lambda: app.get_settings().environment or "")
        self._supervisors: list[Supervisor] = []

    def _topics_on(self, backend: Backend) -> list[str]:
        """Return the names of the application's own topics on a broker."""
        brokers = brokers_of(self._app.get_backend())
        topics = self._app.topics.values()
        return [
            each.name for each in topics if each.foreign is None and brokers.backend_for(each.name).url == backend.url
        ]

    def _find_migration(self) -> MigratingBackend | None:
        backends = brokers_of(self._app.get_backend()).backends()
        return next((backend for backend in backends if isinstance(backend, MigratingBackend)), None)

    # --- hooks -----------------------------------------------------------------------------------------------------

    def check_settings(self, settings: Settings) -> None:
        self._identity.reset()
        if settings.previous_broker is not None and (migration := self._find_migration()) is not None:
            for broker in migration.brokers:
                broker.durability_check.reset()

    async def opened(self, brokers: Brokers, databases: Databases) -> None:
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
        async with self.sessions.use(backend) as session:
            session.usage.topics.update(self._topics_on(backend))
            if isinstance(backend, MigratingBackend):
                opening = open_migrating_gate(session, backend.brokers)
            else:
                opening = open_gate(session, backend)

            async with opening as gate:
                yield gate

    def relaying(self, databases: Databases) -> AbstractAsyncContextManager[None]:
        return self._taking_part(None)

    def running(self, worker: WorkerContext) -> AbstractAsyncContextManager[None]:
        return self._taking_part(worker)

    @asynccontextmanager
    async def _taking_part(self, worker: WorkerContext | None) -> AsyncIterator[None]:
        groups = () if worker is None else worker.groups
        role = "relay" if worker is None else "worker"
        async with AsyncExitStack() as stack:
            sessions: dict[Session, Backend] = {}
            for backend in filter(has_metadata, brokers_of(self._app.get_backend()).backends()):
                session = await stack.enter_async_context(self.sessions.use(backend))
                session.usage.topics.update(self._topics_on(backend))

                brokers = brokers_of(self._app.get_backend())
                own_groups = [key for key in groups if brokers.backend_for(key[0]) is backend]
                session.usage.groups.update(own_groups)
                stack.callback(session.usage.groups.subtract, own_groups)
                session.usage.roles[role] += 1
                stack.callback(session.usage.roles.subtract, [role])

                session.start()
                stack.enter_context(session.shared_with_jobs(backend))
                sessions[session] = backend

            if worker is not None:
                await _wait_for_first_reads(list(sessions))

            work = []
            for session, backend in sessions.items():
                supervisor = self._create_supervisor(session, backend, worker)
                self._supervisors.append(supervisor)
                stack.callback(self._supervisors.remove, supervisor)
                work.append(supervisor.run())

                if isinstance(backend, MigratingBackend):
                    specs = {spec.name: spec for spec in backend.specs_for(backend.brokers[0])}
                    work.append(Coordinator(session, backend.brokers[0], specs).run())

            async with background_tasks(*work, name="reliamq migration"):
                yield

    def _create_supervisor(self, session: Session, backend: Backend, worker: WorkerContext | None) -> Supervisor:
        if worker is None:
            return Supervisor(session, None, None)

        topics = self._topics_on(backend)
        admission = GroupAdmission(session, worker, [key for key in worker.groups if key[0] in topics])
        admission.update()
        return Supervisor(session, worker.resubscribe, admission)

    @asynccontextmanager
    async def watching(self) -> AsyncIterator[None]:
        """Let the checks share one connection to the metadata, also in a process without a worker or a relay."""
        async with AsyncExitStack() as stack:
            for backend in filter(has_metadata, brokers_of(self._app.get_backend()).backends()):
                session = await stack.enter_async_context(self.sessions.use(backend))
                session.serve()
                stack.enter_context(session.shared_with_jobs(backend))
            yield

    def obstacles(self) -> Sequence[str]:
        return [obstacle for supervisor in self._supervisors.copy() for obstacle in supervisor.obstacles()]

    async def status(self, status: Status, databases: Databases) -> Status:
        if (migration := self._find_migration()) is None:
            return status

        target, source = migration.members
        return replace(status, migration=await read_progress(target, source, self._topics_on(migration)))


async def _wait_for_first_reads(sessions: Sequence[Session]) -> None:
    """Read the metadata before a worker subscribes, so that it knows the retired groups and the partitions."""
    watchers = [watcher for session in sessions for watcher in session.watchers]
    with anyio.move_on_after(FIRST_READ_SECONDS):
        await gather_results(watcher.refresh() for watcher in watchers)
