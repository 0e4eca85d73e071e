"""Shares one connection to each broker's metadata between the publishers, the relay and the workers of a process."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, aclosing, asynccontextmanager, contextmanager
from contextvars import copy_context
from functools import partial
from typing import Any

import anyio

from reliamq.brokers.composite import members_of
from reliamq.deployment.registry.entries import Role
from reliamq.deployment.registry.heartbeat import Heartbeat, Usage
from reliamq.deployment.registry.identity import ServiceIdentity
from reliamq.deployment.registry.snapshot import Snapshot, read_snapshot
from reliamq.deployment.registry.watcher import Watcher
from reliamq.runtime.client_cache import in_maintenance_job
from reliamq.runtime.polling import poll
from reliamq.runtime.sharing import Shared
from reliamq.runtime.tasks import end_tasks, keep_until_it_ends
from reliamq.spi import Backend, KeepsMetadata

__all__ = ["MetadataSessions", "Session", "has_metadata", "open_session", "read_current_snapshot"]

logger = logging.getLogger("reliamq.deployment")

IDENTITY_SECONDS = 60.0
IDENTITY_RETRY_SECONDS = 2.0
SERVICE_SECONDS = 5.0
FIRST_IDENTITY_SECONDS = 3.0
"""The first heartbeat waits this long for the other broker's identity. A registration without it delays a move."""

_shared_watchers: dict[object, dict[tuple[asyncio.AbstractEventLoop, int], Watcher]] = {}
"""For each `Session.shared_with_jobs` block, its watchers by event loop and by the `id` of their backend."""


async def read_current_snapshot(backend: KeepsMetadata) -> Snapshot:
    """Read a broker's entries now. A maintenance job refreshes the running watcher, instead of connecting."""
    key = (asyncio.get_running_loop(), id(backend))
    for watchers in _shared_watchers.copy().values():
        if key in watchers and in_maintenance_job():
            return await watchers[key].refresh()
    return await read_snapshot(backend)


def has_metadata(backend: Backend) -> bool:
    """Return whether processes can coordinate through a broker, or through both brokers of a migration."""
    return all(
        isinstance(member, KeepsMetadata) and member.capabilities.shared_between_processes
        for member in members_of(backend)
    )


class Session:
    """The use of one broker's metadata by a process, or of both brokers' during a migration.

    Args:
        backend: The broker.
        service: The service. Without it, the process has no registration.
        environment: See `Watcher`.

    Attributes:
        watchers: The watcher of `broker`, and during a migration then that of `previous_broker`.
        usage: What the registration says.
    """

    def __init__(self, backend: Backend, service: ServiceIdentity | None, environment: str | None = None) -> None:
        members = members_of(backend)
        roles = [Role.ONLY] if len(members) == 1 else [Role.TARGET, Role.SOURCE]
        self.watchers: Sequence[Watcher] = [
            Watcher(member, role, environment) for member, role in zip(members, roles, strict=True)
        ]
        self.usage = Usage()
        self._service = service
        self._context = copy_context()  # the first publish may come from a handler or a request
        self._heartbeats: list[Heartbeat] = []
        self._has_heartbeats = asyncio.Event()
        self._servers: list[asyncio.Task[None]] = []
        self._tasks: list[asyncio.Task[None]] = []  # they make requests to the servers
        self.is_started = False

    def serve(self) -> None:
        """Answer requests, without polling or registering. The first request connects."""
        if not self._servers:
            self._servers = [self._create_task(watcher.serve()) for watcher in self.watchers]

    def start(self) -> None:
        """Connect in the background. Further calls have no effect."""
        if self.is_started:
            return

        self.is_started = True
        self.serve()
        if self._service is not None:
            self._start(poll(self._service.retry, SERVICE_SECONDS, _retry_identity, initial_delay=SERVICE_SECONDS))

        for watcher in self.watchers:
            partner = next((other for other in self.watchers if other is not watcher), None)
            self._start(watcher.poll())
            if partner is not None:
                self._start(poll(partial(_read_identity, watcher), IDENTITY_SECONDS, _retry_identity))
            if self._service is not None:
                self._start(self._send_heartbeats(watcher, partner, self._service))

    async def register(self) -> None:
        """Write the registration of a started session now, instead of with the next heartbeat. Errors are logged."""
        await self._has_heartbeats.wait()
        await asyncio.gather(*(heartbeat.beat_now() for heartbeat in self._heartbeats))

    def is_registered(self, group: tuple[str, str]) -> bool:
        """Return whether every broker lists this process with the types of a group."""
        registrations = [heartbeat.registered for heartbeat in self._heartbeats]
        return self._has_heartbeats.is_set() and all(each and each.types_of(group) for each in registrations)

    @contextmanager
    def shared_with_jobs(self, backend: Backend) -> Iterator[None]:
        """Let this serving session answer `read_current_snapshot` for the members of `backend` during the block."""
        loop = asyncio.get_running_loop()
        keys = [(loop, id(member)) for member in members_of(backend)]
        block = object()
        _shared_watchers[block] = dict(zip(keys, self.watchers, strict=True))
        try:
            yield
        finally:
            del _shared_watchers[block]

    @contextmanager
    def observed_by(self, observer: Callable[[], None]) -> Iterator[None]:
        """Call a function now, and after each read of the metadata during the block."""
        observer()
        for watcher in self.watchers:
            watcher.observers.append(observer)

        try:
            yield
        finally:
            for watcher in self.watchers:
                watcher.observers.remove(observer)

    def _start(self, work: Coroutine[Any, Any, None]) -> None:
        self._tasks.append(self._create_task(work))

    def _create_task(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(work, name="reliamq metadata", context=self._context.copy())
        keep_until_it_ends(task)
        return task

    async def _send_heartbeats(self, watcher: Watcher, partner: Watcher | None, service: ServiceIdentity) -> None:
        if partner is not None:
            with anyio.move_on_after(FIRST_IDENTITY_SECONDS):
                while not partner.identity:  # noqa: ASYNC110  # once for each process
                    await asyncio.sleep(0.1)

        heartbeat = Heartbeat(watcher, partner, self.usage, service)
        self._heartbeats.append(heartbeat)
        if len(self._heartbeats) == len(self.watchers):
            self._has_heartbeats.set()
        await heartbeat.run()

    async def aclose(self) -> None:
        with anyio.CancelScope(shield=True):
            try:
                await end_tasks(self._tasks)
                await asyncio.gather(*(heartbeat.withdraw() for heartbeat in self._heartbeats))
            finally:
                await end_tasks(self._servers)


async def _read_identity(watcher: Watcher) -> None:
    await watcher.read_identity()


def _retry_identity(error: Exception) -> float:
    logger.debug("cannot read an identity: %r", error)  # a watcher or a heartbeat reports a lasting failure
    return IDENTITY_RETRY_SECONDS


@asynccontextmanager
async def open_session(
    backend: Backend, environment: str | None = None, *, polls: bool = True
) -> AsyncIterator[Session]:
    """Open a session without a registration, for a command. See `Watcher` for `environment`.

    Pass `polls=False` for only a few requests. Closing would cancel the first poll, which RabbitMQ's client logs.
    """
    session = Session(backend, None, environment)
    try:
        session.serve()
        if polls:
            session.start()
        yield session
    finally:
        await session.aclose()


class MetadataSessions:
    """The sessions of one application.

    Args:
        service: The application's service.
        get_environment: Returns its setting `environment`, or an empty string.
    """

    def __init__(self, service: ServiceIdentity, get_environment: Callable[[], str]) -> None:
        self._service = service
        self._get_environment = get_environment
        self._sessions = Shared(self._open, key=lambda backend: backend.url)

    def use(self, backend: Backend) -> AbstractAsyncContextManager[Session]:
        """Provide the session for a broker. It connects when `Session.start` is called."""
        return self._sessions.use(backend)

    def _open(self, backend: Backend) -> AbstractAsyncContextManager[Session]:
        return aclosing(Session(backend, self._service, self._get_environment()))
