"""Keeps the memory current while an application is open, and logs what earlier deployments have left."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager, suppress
from functools import partial
from math import inf

import anyio

from reliamq.deployment.memory import changes
from reliamq.deployment.memory.checks.former_brokers import describe_former_broker, find_former_brokers_of
from reliamq.deployment.memory.checks.former_names import find_former_names
from reliamq.deployment.memory.layout import Layout, Site
from reliamq.deployment.memory.recorder import Recorder
from reliamq.runtime.errors import summarize_error
from reliamq.runtime.tasks import background_tasks, gather_results
from reliamq.spi import Finding
from reliamq.telemetry import otel

__all__ = ["Watch"]

logger = logging.getLogger("reliamq.deployment")

FIRST_ROUND_SECONDS = 25.0
"""By then, the presences of the previous version's processes have expired."""
ROUND_SECONDS = 60.0
RETRY_SECONDS = 5.0
"""The time until the next round if a broker has not responded."""
ROLLOUT_SECONDS = 600.0
"""For this long after startup, every round checks for former names. Afterwards, one round in this time does."""
STARTUP_TIMEOUT_SECONDS = 3.0
"""After this long, the application starts without the report, and the first round logs it."""
REPORT_TIMEOUT_SECONDS = 60.0
SHUTDOWN_TIMEOUT_SECONDS = 2.0


class Watch:
    """The memory of an application with a database, during one `async with app`.

    Attributes:
        recorder: Reads and writes the memory.
        has_started: Whether `start` has been called.
    """

    def __init__(self, layout: Layout) -> None:
        self.recorder = Recorder(layout)
        self._layout = layout
        self._sites: dict[str | None, Site] = {}  # those that have passed their audit
        self._unchecked: dict[str | None, Site] = {}  # those whose former brokers are not reported yet
        self._has_all_responded = True
        self.has_started = False
        self._wakeup = asyncio.Event()
        self._started_at = time.monotonic()
        self._reported_at = -inf
        self._logged: set[str] = set()

    async def add_site(self, site: Site) -> None:
        """Prepare a broker for the first message. See `Recorder.visit`."""
        self._has_all_responded &= await self.recorder.visit(site)
        self._sites[site.name] = site
        self._unchecked[site.name] = site
        if self.has_started:
            self._wakeup.set()

    def wake(self) -> None:
        """Store the recorder's state soon."""
        self._wakeup.set()

    async def start(self) -> None:
        """Record the deployment once the tables exist, and log what earlier ones have left."""
        self.has_started = True
        await self.recorder.store()
        await self._report(STARTUP_TIMEOUT_SECONDS)

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Update the memory during the block, and after a clean exit, because the next start may use another broker."""
        async with background_tasks(self._run(), name="reliamq deployment"):
            yield

        with otel.quiet(), anyio.move_on_after(SHUTDOWN_TIMEOUT_SECONDS):
            await (self._update() if self._has_all_responded else self.recorder.store())

    async def _run(self) -> None:
        due_at = time.monotonic() + FIRST_ROUND_SECONDS
        while True:
            if not self._has_all_responded:
                due_at = min(due_at, time.monotonic() + RETRY_SECONDS)
            with suppress(TimeoutError):
                async with asyncio.timeout(due_at - time.monotonic()):
                    await self._wakeup.wait()

            if self._wakeup.is_set():
                self._wakeup.clear()
                await self.recorder.store()
                if self._unchecked:
                    await self._report(REPORT_TIMEOUT_SECONDS)
                continue

            await self._update()
            now = time.monotonic()
            if self._unchecked or now < self._started_at + ROLLOUT_SECONDS or now > self._reported_at + ROLLOUT_SECONDS:
                await self._report(REPORT_TIMEOUT_SECONDS)
            due_at = time.monotonic() + ROUND_SECONDS

    async def _update(self) -> None:
        if not self._sites:
            return

        await self.recorder.load()
        results = await gather_results(map(self.recorder.visit, self._sites.values()))
        for error in results:
            if isinstance(error, BaseException):
                logger.debug("cannot compare a broker with the remembered groups: %r", error)

        self._has_all_responded = all(result is True for result in results)
        await self.recorder.store()

    async def _report(self, seconds: float) -> None:
        if not self._sites:
            return

        try:
            async with asyncio.timeout(seconds):
                await self._report_former_brokers()
                await self._report_former_names()
        except Exception as error:  # the next round tries again, and the status shows the error
            logger.debug("cannot check what earlier deployments have left: %s", summarize_error(error))

    async def _report_former_brokers(self) -> None:
        """Report once, because the broker of a newer version would look like a former one later."""
        for site in list(self._unchecked.values()):
            former = await find_former_brokers_of(site, self.recorder.memory)
            self._unchecked.pop(site.name, None)

            self._log(logging.ERROR, [describe_former_broker(broker) for broker in former if not broker.is_drained])
            if drained := [broker for broker in former if broker.is_drained]:
                await self.recorder.store(partial(changes.drop_brokers, brokers=drained))

    async def _report_former_names(self) -> None:
        async with self._layout.app.create_databases() as databases:
            former = await find_former_names(self._layout, self.recorder.memory, databases, time.time())

        self._reported_at = time.monotonic()
        self._log(logging.WARNING, former.findings)
        if former.moved:
            await self.recorder.store(partial(changes.record_moved, groups=former.moved))

    def _log(self, level: int, findings: Iterable[Finding]) -> None:
        for finding in findings:
            if finding.subject not in self._logged:
                self._logged.add(finding.subject)
                logger.log(level, "%s", finding)
