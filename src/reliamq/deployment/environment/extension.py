"""Checks each broker before its first use, stops a worker or a relay after a later mark, and reports missing marks."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Iterable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial
from typing import cast

import anyio

from reliamq.brokers import brokers_of
from reliamq.brokers.multi import MultiBroker
from reliamq.deployment.environment.guard import EnvironmentGuard
from reliamq.deployment.environment.servers import READ_SECONDS, all_brokers, describe_marks, read_marks
from reliamq.deployment.migration.backend import MigratingBackend
from reliamq.deployment.registry.sessions import has_metadata, read_current_snapshot
from reliamq.extensions import AppContext, Extension, WorkerContext
from reliamq.maintenance import Job, JobRun
from reliamq.monitoring import Check, CheckContext
from reliamq.runtime.environment import WrongEnvironment
from reliamq.runtime.errors import summarize_error
from reliamq.runtime.tasks import gather_results
from reliamq.spi import Backend, Finding, KeepsMetadata
from reliamq.stores import Databases

__all__ = ["EnvironmentExtension"]

logger = logging.getLogger("reliamq.deployment")

RECHECK_SECONDS = 30.0


class EnvironmentExtension(Extension):
    """Keeps an application off the servers of other environments. Its hooks must run before all others.

    Attributes:
        guard: The checks, for the changes that have no hook.
    """

    def __init__(self, app: AppContext) -> None:
        self.guard = EnvironmentGuard(app)
        self._app = app
        self._refusal: WrongEnvironment | None = None
        self._scopes: dict[Databases, anyio.CancelScope] = {}  # one for each running worker and relay

    # --- first use -------------------------------------------------------------------------------------------------

    @asynccontextmanager
    async def declaring(self, broker: str) -> AsyncIterator[None]:
        backend = self._app.get_backend()
        if isinstance(backend, MultiBroker):
            backend = backend.routes.brokers[broker].backend

        self._guard_migration()
        await self.guard.check_broker(backend)
        await self.guard.check_database_if_up()  # its recorded groups are declared too
        yield

    async def admit(self, stop: anyio.Event, *, is_open: bool) -> bool:
        """Check the servers of a worker or a relay, unless startup has. Return False if `stop` is set first."""
        if is_open and self._refusal is None:
            return True

        self._guard_migration()
        if not is_open and isinstance(backend := self._app.get_backend(), MultiBroker):
            for broker in backend.routes.in_use():
                broker.durability_check.surround = partial(self._checking, broker.backend)

        return await self.guard.wait_until_checked(stop)

    def _guard_migration(self) -> None:
        """Check each broker of a migration before its own audit, because it may be down now."""
        for backend in brokers_of(self._app.get_backend()).backends():
            for broker in backend.brokers if isinstance(backend, MigratingBackend) else ():
                broker.durability_check.surround = partial(self._checking, broker.backend)

    @asynccontextmanager
    async def _checking(self, backend: Backend) -> AsyncIterator[None]:
        await self.guard.check_broker(backend)
        yield

    # --- a mark that is set later ----------------------------------------------------------------------------------

    def running(self, worker: WorkerContext) -> AbstractAsyncContextManager[None]:
        return self.relaying(worker.databases)

    @asynccontextmanager
    async def relaying(self, databases: Databases) -> AsyncIterator[None]:
        with anyio.CancelScope() as scope:
            self._scopes[databases] = scope
            try:
                yield
            finally:
                del self._scopes[databases]

        if scope.cancel_called and self._refusal is not None:
            raise self._refusal

    def worker_jobs(self, worker: WorkerContext) -> Iterable[Job]:
        return self.relay_jobs(worker.databases)

    def relay_jobs(self, databases: Databases) -> Iterable[Job]:
        recheck = partial(self._recheck, self._scopes[databases])
        yield Job("environment", recheck, every=RECHECK_SECONDS, initial_delay=RECHECK_SECONDS)

    async def _recheck(self, scope: anyio.CancelScope, run: JobRun) -> None:
        # The running watcher of a broker compares the mark whenever it reads
        brokers = [cast("KeepsMetadata", broker) for broker in all_brokers(self._app) if has_metadata(broker)]
        checks: list[Awaitable[object]] = [self.guard.check_database(), *map(read_current_snapshot, brokers)]

        for result in await gather_results(asyncio.wait_for(check, READ_SECONDS) for check in checks):
            if isinstance(result, WrongEnvironment):
                self._refusal = result
                scope.cancel()
            elif isinstance(result, BaseException):  # whatever needs the server reports its outage
                logger.debug("cannot read a mark again: %s", summarize_error(result))

    # --- monitoring ------------------------------------------------------------------------------------------------

    def checks(self, context: CheckContext) -> Iterable[Check]:
        if (environment := context.databases.settings.environment) is not None:
            yield Check("environment marks", partial(self._check_marks, context.databases, environment))

    async def _check_marks(self, databases: Databases, environment: str) -> Sequence[Finding]:
        return describe_marks(await read_marks(self._app, databases), environment)
