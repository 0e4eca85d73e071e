"""Stops a worker or a relay if a server is marked while it runs, and reports missing marks."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Iterable, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import cast

import anyio

from reliamq.deployment.environment.servers import READ_SECONDS, all_brokers, describe_marks, read_marks
from reliamq.deployment.environment.verifier import EnvironmentVerifier
from reliamq.deployment.registry.sessions import has_metadata, read_current_snapshot
from reliamq.extensions import AppContext, Extension
from reliamq.maintenance import Job, JobRun
from reliamq.monitoring import Check, CheckContext
from reliamq.runtime.environment import WrongEnvironment
from reliamq.runtime.errors import summarize_error
from reliamq.runtime.tasks import gather_results
from reliamq.spi import Finding, KeepsMetadata
from reliamq.stores import Databases

__all__ = ["EnvironmentExtension"]

logger = logging.getLogger("reliamq.deployment")

RECHECK_SECONDS = 30.0


class EnvironmentExtension(Extension):
    """Keeps an application off the servers of other environments.

    Attributes:
        verifier: The checks before a startup or a change.
    """

    def __init__(self, app: AppContext) -> None:
        self.verifier = EnvironmentVerifier(app)
        self._app = app
        self._refusal: WrongEnvironment | None = None

    @property
    def has_refused(self) -> bool:
        """Whether a server was marked after the startup, so that the next worker or relay must check again."""
        return self._refusal is not None

    @asynccontextmanager
    async def stopping_at_new_mark(self, jobs: list[Job]) -> AsyncIterator[None]:
        """Add a job that cancels the block if it finds another mark. The block then raises WrongEnvironment."""
        with anyio.CancelScope() as scope:
            recheck = partial(self._recheck, scope)
            jobs.append(Job("environment", recheck, every=RECHECK_SECONDS, initial_delay=RECHECK_SECONDS))
            yield

        if scope.cancel_called and self._refusal is not None:
            raise self._refusal

    async def _recheck(self, scope: anyio.CancelScope, run: JobRun) -> None:
        # The running watcher of a broker compares the mark whenever it reads
        brokers = [cast("KeepsMetadata", broker) for broker in all_brokers(self._app) if has_metadata(broker)]
        checks: list[Awaitable[object]] = [self.verifier.check_database(), *map(read_current_snapshot, brokers)]

        for result in await gather_results(asyncio.wait_for(check, READ_SECONDS) for check in checks):
            if isinstance(result, WrongEnvironment):
                self._refusal = result
                scope.cancel()
            elif isinstance(result, BaseException):  # whatever needs the server reports its outage
                logger.debug("cannot read a mark again: %s", summarize_error(result))

    def checks(self, context: CheckContext) -> Iterable[Check]:
        if (environment := context.databases.settings.environment) is not None:
            yield Check("environment marks", partial(self._check_marks, context.databases, environment))

    async def _check_marks(self, databases: Databases, environment: str) -> Sequence[Finding]:
        return describe_marks(await read_marks(self._app, databases), environment)
