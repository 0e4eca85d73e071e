"""Schedules jobs, enforces their timeouts, and reports their failures. Each job has its own task."""

from __future__ import annotations

import asyncio
import logging
import random
import time
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from contextlib import AbstractAsyncContextManager, AsyncExitStack, aclosing, asynccontextmanager, suppress

from reliamq.brokers import Brokers
from reliamq.brokers.maintenance import connect_maintenance_clients
from reliamq.maintenance.job import Job, JobFunction, JobRun
from reliamq.runtime.client_cache import ClientCache
from reliamq.runtime.errors import summarize_error
from reliamq.runtime.log_throttle import LogThrottle
from reliamq.runtime.priority import job_priority
from reliamq.runtime.sharing import KeepAlive, Shared
from reliamq.runtime.tasks import background_tasks, end_tasks, gather_all, run_shielded
from reliamq.stores import Databases
from reliamq.telemetry import otel

__all__ = ["MaintenanceRunner"]

logger = logging.getLogger("reliamq.maintenance")

JITTER = 0.1
"""Each delay is shortened by up to this fraction, so that processes that start together drift apart."""
SHUTDOWN_TIMEOUT_SECONDS = 3.0
REMINDER_SECONDS = 600.0
"""A job that keeps failing in the same way is logged this often."""


class MaintenanceRunner:
    """Runs the jobs of one application.

    Args:
        create_databases: Returns a new `Databases` of the application that uses the shared engines, and keeps them
            open through its argument.
    """

    def __init__(self, create_databases: Callable[[KeepAlive], Databases]) -> None:
        self._create_databases = create_databases
        self._engines = Shared(lambda: aclosing(KeepAlive()))
        self._clients = Shared(lambda: aclosing(ClientCache()))
        self._scheduled: set[_ScheduledJob] = set()

    @property
    def jobs(self) -> list[Job]:
        """The jobs that are scheduled now."""
        return [scheduled.job for scheduled in self._scheduled]

    def problems(self) -> list[str]:
        """Describe the jobs whose last run has failed or timed out. Any thread may call this."""
        return sorted({problem for scheduled in self._scheduled.copy() if (problem := scheduled.problem)})

    def keeping_engines(self) -> AbstractAsyncContextManager[object]:
        """Keep the shared engines open during the block, once something has opened them."""
        return self._engines.use()

    @asynccontextmanager
    async def sharing_connections(self) -> AsyncIterator[None]:
        """Keep the shared engines and broker clients open, and let the block read through those clients."""
        async with self._engines.use(), self._clients.use() as clients:
            with clients.activated(), job_priority():
                yield

    @asynccontextmanager
    async def connected(self, brokers: Brokers) -> AsyncIterator[None]:
        """Keep the shared engines and broker clients open during the block. They connect in the background."""
        async with self._engines.use() as engines, self._clients.use() as clients, AsyncExitStack() as stack:
            if self._create_databases(engines).has_outbox:  # without a database, no job reads a broker
                with otel.quiet(), clients.activated():
                    await stack.enter_async_context(background_tasks(connect_maintenance_clients(brokers)))

            yield

    @asynccontextmanager
    async def _open_run(self) -> AsyncIterator[JobRun]:
        with otel.quiet():
            async with self.sharing_connections(), self.databases() as databases:
                yield JobRun(databases)

    @asynccontextmanager
    async def databases(self) -> AsyncIterator[Databases]:
        """Yield the application's databases, on the shared engines."""
        async with self._engines.use() as engines, self._create_databases(engines) as databases:
            yield databases

    @asynccontextmanager
    async def running(self, jobs: Iterable[Job]) -> AsyncIterator[None]:
        """Run jobs during the block. Their errors never reach it."""
        added = [_ScheduledJob(job, self._open_run) for job in jobs]
        self._scheduled.update(added)
        try:
            async with background_tasks(*(scheduled.repeat() for scheduled in added), name="reliamq maintenance"):
                yield
            await gather_all(scheduled.shut_down() for scheduled in added)
        finally:
            self._scheduled.difference_update(added)

    async def run_now(self, name: str) -> None:
        """Run a scheduled job once, after any run in progress. A failure is reported as usual, and not raised.

        Raises:
            LookupError: No job with this name is scheduled.
        """
        selected = [scheduled for scheduled in self._scheduled if scheduled.job.name == name]
        if not selected:
            raise LookupError(f"there is no job '{name}' among {sorted({job.name for job in self.jobs})}")

        for scheduled in selected:  # a worker and a relay in one process may each have it
            await scheduled.run(scheduled.job.function, scheduled.job.timeout)


class _ScheduledJob:
    """A job with its state. `problem` quotes no error and no tenant, because health probes are unauthenticated."""

    def __init__(self, job: Job, open_run: Callable[[], AbstractAsyncContextManager[JobRun]]) -> None:
        self.job = job
        self.problem: str | None = None
        self._open_run = open_run
        self._lock = asyncio.Lock()
        self._throttle = LogThrottle(REMINDER_SECONDS)

    async def repeat(self) -> None:
        trigger = self.job.trigger or asyncio.Event()
        delay = self.job.initial_delay

        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(delay * random.uniform(1 - JITTER, 1)):  # noqa: S311  # not a secret
                    await trigger.wait()
            trigger.clear()

            requested = await self.run(self.job.function, self.job.timeout)
            delay = self.job.every if requested is None else requested

    async def shut_down(self) -> None:
        if self.job.at_shutdown is not None:
            await self.run(self.job.at_shutdown, SHUTDOWN_TIMEOUT_SECONDS)

    async def run(self, function: JobFunction, seconds: float) -> float | None:
        """Call `function` with a timeout, report the outcome, and return the delay that it has requested."""
        try:
            async with self._lock, self._open_run() as run:
                return await self._supervise(function, run, seconds)
        except Exception as error:
            self._report_outcome({None: error})
            return None

    async def _supervise(self, function: JobFunction, run: JobRun, seconds: float) -> float | None:
        task = asyncio.ensure_future(function(run))
        try:
            while not task.done() and (remaining := run.active_at + seconds - time.monotonic()) > 0:
                await asyncio.wait([task], timeout=remaining)

            if not task.done():  # reported before the cancellation, which may hang too
                self._report(f"has made no progress for {seconds:g} s", "cancelling it")
                return None
        finally:
            await run_shielded(end_tasks([task]))
            if not task.cancelled() and (error := task.exception()) is not None:
                logger.debug("job '%s' has ended with %s", self.job.name, summarize_error(error))

        if task.cancelled():  # a client library can leak the cancellation of one of its own tasks
            self._report("has failed", "it was cancelled")
            return None

        delay = task.result()
        self._report_outcome(run.errors)
        return delay

    def _report_outcome(self, errors: Mapping[str | None, Exception]) -> None:
        if errors:
            tenant, error = next(iter(errors.items()))
            subject = "" if tenant is None else f"tenant '{tenant}': "
            others = f" (and {len(errors) - 1} more tenants)" if len(errors) > 1 else ""
            self._report("has failed", f"{subject}{summarize_error(error)}{others}", kind=(tenant, type(error)))
        elif self.problem is not None:
            logger.info("job '%s' works again", self.job.name)
            self.problem = None
            self._throttle = LogThrottle(REMINDER_SECONDS)

    def _report(self, state: str, details: str, kind: object = None) -> None:
        self.problem = f"job '{self.job.name}' {state}"
        level = logging.WARNING if self._throttle.admit(kind) else logging.DEBUG
        logger.log(level, "%s: %s", self.problem, details)
