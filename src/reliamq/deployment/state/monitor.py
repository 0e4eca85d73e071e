"""Keeps the deployment state current while an application is open, and logs what earlier deployments have left."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager, suppress
from functools import partial
from math import inf

import anyio

from reliamq.deployment.state import changes
from reliamq.deployment.state.checks.former_brokers import describe_former_broker, find_former_brokers_of
from reliamq.deployment.state.checks.former_names import find_former_names
from reliamq.deployment.state.layout import ConfiguredBroker, Layout
from reliamq.deployment.state.recorder import Recorder
from reliamq.runtime.errors import summarize_error
from reliamq.runtime.tasks import background_tasks, gather_results
from reliamq.spi import Finding
from reliamq.telemetry import otel

__all__ = ["StateMonitor"]

logger = logging.getLogger("reliamq.deployment")

FIRST_ROUND_SECONDS = 25.0
"""By then, the registrations of the previous version's processes have expired."""
ROUND_SECONDS = 60.0
RETRY_SECONDS = 5.0
"""The time until the next round if a broker has not responded."""
ROLLOUT_SECONDS = 600.0
"""For this long after startup, every round checks for former names. Afterwards, one round in this time does."""
STARTUP_TIMEOUT_SECONDS = 3.0
"""After this long, the application starts without the report, and the first round logs it."""
REPORT_TIMEOUT_SECONDS = 60.0
SHUTDOWN_TIMEOUT_SECONDS = 2.0


class StateMonitor:
    """The deployment state of an application with a database, during one `async with app`.

    Attributes:
        recorder: Reads and writes the deployment state.
        has_started: Whether `start` has been called.
    """

    def __init__(self, layout: Layout) -> None:
        self.recorder = Recorder(layout)
        self._layout = layout
        self._brokers: dict[str | None, ConfiguredBroker] = {}  # those that have passed their audit
        self._unchecked: dict[str | None, ConfiguredBroker] = {}  # those whose former brokers are not reported yet
        self._has_all_responded = True
        self.has_started = False
        self._wakeup = asyncio.Event()
        self._started_at = time.monotonic()
        self._reported_at = -inf
        self._logged: set[str] = set()

    async def add_broker(self, broker: ConfiguredBroker) -> None:
        """Prepare a broker for the first message. See `Recorder.sync_broker`."""
        self._has_all_responded &= await self.recorder.sync_broker(broker)
        self._brokers[broker.name] = broker
        self._unchecked[broker.name] = broker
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
        """Update the state during the block, and after a clean exit, because the next start may use another broker."""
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
        if not self._brokers:
            return

        await self.recorder.load()
        results = await gather_results(map(self.recorder.sync_broker, self._brokers.values()))
        for error in results:
            if isinstance(error, BaseException):
                logger.debug("cannot compare a broker with the remembered groups: %r", error)

        self._has_all_responded = all(result is True for result in results)
        await self.recorder.store()

    async def _report(self, seconds: float) -> None:
        if not self._brokers:
            return

        try:
            async with asyncio.timeout(seconds):
                await self._report_former_brokers()
                await self._report_former_names()
        except Exception as error:  # the next round tries again, and the status shows the error
            logger.debug("cannot check what earlier deployments have left: %s", summarize_error(error))

    async def _report_former_brokers(self) -> None:
        """Report once, because the broker of a newer version would look like a former one later."""
        for broker in list(self._unchecked.values()):
            former = await find_former_brokers_of(broker, self.recorder.state)
            self._unchecked.pop(broker.name, None)

            self._log(logging.ERROR, [describe_former_broker(old) for old in former if not old.is_drained])
            if drained := [old for old in former if old.is_drained]:
                await self.recorder.store(partial(changes.drop_brokers, brokers=drained))

    async def _report_former_names(self) -> None:
        async with self._layout.app.create_databases() as databases:
            former = await find_former_names(self._layout, self.recorder.state, databases, time.time())

        self._reported_at = time.monotonic()
        self._log(logging.WARNING, former.findings)
        if former.moved:
            await self.recorder.store(partial(changes.record_moved, groups=former.moved))

    def _log(self, level: int, findings: Iterable[Finding]) -> None:
        for finding in findings:
            if finding.subject not in self._logged:
                self._logged.add(finding.subject)
                logger.log(level, "%s", finding)
