"""Registers the workers and the relay of an application in the metadata of its brokers."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager

import anyio

from reliamq.brokers import brokers_of
from reliamq.deployment.registry.identity import ServiceIdentity
from reliamq.deployment.registry.sessions import MetadataSessions, Session, has_metadata
from reliamq.extensions import AppContext, Extension, WorkerContext
from reliamq.runtime.tasks import background_tasks, gather_results
from reliamq.settings import Settings
from reliamq.spi import Backend

__all__ = ["RegistryExtension"]

FIRST_READ_SECONDS = 5.0


class RegistryExtension(Extension):
    """Owns the application's connections to the metadata of its brokers.

    Attributes:
        sessions: Those connections.
    """

    def __init__(self, app: AppContext) -> None:
        self._app = app
        self._identity = ServiceIdentity(app.get_settings, app.create_databases)
        self.sessions = MetadataSessions(self._identity, lambda: app.get_settings().environment or "")

    def check_settings(self, settings: Settings) -> None:
        self._identity.reset()

    def topics_on(self, backend: Backend) -> list[str]:
        """Return the names of the application's own topics on a broker."""
        brokers = brokers_of(self._app.get_backend())
        topics = self._app.topics.values()
        return [
            each.name for each in topics if each.foreign is None and brokers.backend_for(each.name).url == backend.url
        ]

    @asynccontextmanager
    async def use_all(self) -> AsyncIterator[Sequence[tuple[Backend, Session]]]:
        """Yield each broker that stores metadata, with its session. This does not connect."""
        backends = filter(has_metadata, brokers_of(self._app.get_backend()).backends())
        async with AsyncExitStack() as stack:
            yield [(backend, await stack.enter_async_context(self.sessions.use(backend))) for backend in backends]

    @asynccontextmanager
    async def registered(self, worker: WorkerContext | None) -> AsyncIterator[None]:
        """Send the heartbeats of a worker, or else of a relay, and keep reading the metadata during the block."""
        groups = () if worker is None else worker.groups
        role = "relay" if worker is None else "worker"
        brokers = brokers_of(self._app.get_backend())

        async with self.use_all() as sessions, AsyncExitStack() as stack:
            for backend, session in sessions:
                own_groups = [key for key in groups if brokers.backend_for(key[0]) is backend]
                session.usage.topics.update(self.topics_on(backend))
                session.usage.groups.update(own_groups)
                stack.callback(session.usage.groups.subtract, own_groups)
                session.usage.roles[role] += 1
                stack.callback(session.usage.roles.subtract, [role])

                if session.is_started:  # other processes must see the new role before they see its checkpoints
                    await stack.enter_async_context(background_tasks(session.register()))
                session.start()
                stack.enter_context(session.shared_with_jobs(backend))

            if worker is not None:  # before it subscribes, it must know the retired groups and the partitions
                with anyio.move_on_after(FIRST_READ_SECONDS):
                    await gather_results(watcher.refresh() for _, session in sessions for watcher in session.watchers)
            yield

    @asynccontextmanager
    async def watching(self) -> AsyncIterator[None]:
        """Let the checks share one connection to the metadata, also in a process without a worker or a relay."""
        async with self.use_all() as sessions, AsyncExitStack() as stack:
            for backend, session in sessions:
                session.serve()
                stack.enter_context(session.shared_with_jobs(backend))
            yield
