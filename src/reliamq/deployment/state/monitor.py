"""Keeps the deployment state current while an application is open, and logs what earlier deployments have left."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Iterable, Sequence
from contextlib import AbstractAsyncContextManager
from functools import partial
from math import inf

from reliamq.deployment.registry.snapshot import LIVE_SECONDS
from reliamq.deployment.state import changes
from reliamq.deployment.state.checks.embedded_brokers import inspect_embedded_brokers
from reliamq.deployment.state.checks.former_brokers import describe_former_brokers, find_former_brokers_of
from reliamq.deployment.state.checks.former_names import find_former_names
from reliamq.deployment.state.layout import ConfiguredBroker, Layout
from reliamq.deployment.state.recorder import Recorder
from reliamq.maintenance import Job, JobRun
from reliamq.parts._acceptance import log_finding
from reliamq.runtime.errors import summarize_error
from reliamq.runtime.tasks import gather_results
from reliamq.spi import BrokerUnavailable, Finding

__all__ = ["StateMonitor"]

logger = logging.getLogger("reliamq.deployment")

FIRST_ROUND_SECONDS = 28.0
"""By then, the registrations of the previous version's processes have expired."""
ROUND_SECONDS = 60.0
RETRY_SECONDS = 5.0
"""The shortest time until the next round if a broker has not responded."""
RETRY_FACTOR = 10
"""The pause is this multiple of the failed attempt. Quick retries by every process would keep a broker overloaded."""
ROLLOUT_SECONDS = 600.0
"""For this long after startup, every round checks for former names. Afterwards, one round in this time does."""
STARTUP_TIMEOUT_SECONDS = 3.0
"""After this long, the application starts without the report, and the first round logs it."""


class StateMonitor:
    """The deployment state of an application with a database, from its startup until it closes.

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
        self._sync_seconds = 0.0
        self.has_started = False
        self._wakeup = asyncio.Event()
        self._was_woken = False
        self._started_at = time.monotonic()
        self._due_at = self._started_at + FIRST_ROUND_SECONDS
        self._reported_at = -inf
        self._tables_reported_at = -inf
        self._logged: set[str] = set()

    async def add_broker(self, broker: ConfiguredBroker) -> None:
        """Prepare a broker for the first message. See `Recorder.sync_broker`."""
        self._has_all_responded &= await self.recorder.sync_broker(broker)
        self._brokers[broker.name] = broker
        self._unchecked[broker.name] = broker
        if self.has_started:
            self.wake()

    def wake(self) -> None:
        """Store the recorder's state soon."""
        self._was_woken = True
        self._wakeup.set()

    async def start(self) -> None:
        """Record the deployment once the tables exist, and log what earlier ones have left.

        Raises:
            ConfigurationError: The tables are new, and the application's former ones still have rows.
        """
        if not self._brokers:  # otherwise their declaration has loaded it
            await self.recorder.load()
        await self.check_tables(is_worker=False)

        self.has_started = True
        await self.recorder.store()
        try:
            async with asyncio.timeout(STARTUP_TIMEOUT_SECONDS):
                await self._report()
        except Exception as error:  # the job tries again, and reports a failure
            logger.debug("cannot check yet what earlier deployments have left: %s", summarize_error(error))

    async def start_with_remembered_topics(self) -> Sequence[ConfiguredBroker]:
        """Do what `start` does for a relay without topics, which sends whatever the outbox has. Return its brokers."""
        await self.recorder.load()
        brokers = self._layout.brokers
        if not self._layout.specs:
            brokers = [self.recorder.with_remembered_topics(broker) for broker in brokers]

        for broker in brokers:
            try:
                await self.add_broker(broker)
            except BrokerUnavailable as error:  # the first batch fails too, and the next one checks again
                logger.debug("cannot declare the remembered groups: %s", error)

        await self.start()
        return brokers

    async def check_tables(self, *, is_worker: bool) -> None:
        """See `refuse_new_tables`. Call this before the application or the worker is recorded."""
        from reliamq.deployment.state.checks.other_tables import refuse_new_tables

        if self.recorder.database_error is None:
            await refuse_new_tables(self._layout, self.recorder.state, is_worker=is_worker)

    def running(self) -> AbstractAsyncContextManager[None]:
        """Update the state during the block, and after a clean exit, because the next start may use another broker."""
        job = Job(
            "deployment-state",
            self._run,
            every=ROUND_SECONDS,
            initial_delay=self._seconds_until_round(),
            trigger=self._wakeup,
            at_shutdown=self._finish,
        )
        return self._layout.app.maintenance.running([job])

    async def _run(self, run: JobRun) -> float:
        """Run a round. After `wake`, only store what is new."""
        is_round = not self._was_woken
        self._was_woken = False
        if is_round:
            await self._sync_brokers(run)
            self._due_at = time.monotonic() + ROUND_SECONDS
        await self._store(run)

        now = time.monotonic()
        is_report_due = now < self._started_at + ROLLOUT_SECONDS or now > self._reported_at + ROLLOUT_SECONDS
        if self._unchecked or (is_round and is_report_due):
            try:
                await self._report()
                if is_round and now > self._tables_reported_at + ROLLOUT_SECONDS:
                    await self._report_other_tables()
            except Exception as error:  # not raised, so that an unavailable broker is still retried soon
                run.record_error(error)

        return self._seconds_until_round()

    def _seconds_until_round(self) -> float:
        if self._has_all_responded:
            return self._due_at - time.monotonic()
        return max(RETRY_SECONDS, min(RETRY_FACTOR * self._sync_seconds, ROUND_SECONDS))

    async def _finish(self, run: JobRun) -> None:
        if self._has_all_responded:
            await self._sync_brokers(run)
        await self._store(run)

    async def _sync_brokers(self, run: JobRun) -> None:
        await self.recorder.load()
        brokers = list(self._brokers.values())
        started_at = time.monotonic()
        results = await gather_results(map(self.recorder.sync_broker, brokers))
        self._sync_seconds = time.monotonic() - started_at
        self._has_all_responded = all(result is True for result in results)

        for broker, result in zip(brokers, results, strict=True):
            if isinstance(result, Exception):
                run.record_error(result)
            elif not result and len(broker.members) == 1:  # the previous broker of a migration may be shut down
                run.record_error(BrokerUnavailable(broker.backend.url, "it has not listed its groups"))

    async def _store(self, run: JobRun) -> None:
        await self.recorder.store()
        if self.recorder.database_error is not None:
            run.record_error(self.recorder.database_error)

    async def _report(self) -> None:
        if self._brokers:
            await self._report_former_brokers()
            await self._report_former_names()

    async def _report_former_brokers(self) -> None:
        """Report once, because the broker of a newer version would look like a former one later."""
        for broker in list(self._unchecked.values()):
            former = await inspect_embedded_brokers(await find_former_brokers_of(broker, self.recorder.state))
            # The registration of a process that has just stopped expires before the first round
            may_expire = time.monotonic() < self._started_at + LIVE_SECONDS
            decided = [old for old in former if not (old.is_empty_but_used and may_expire)]

            async with self._layout.app.maintenance.databases() as databases:
                self._log(logging.ERROR, await describe_former_brokers(self._layout, databases, decided))
            if decided == former:
                self._unchecked.pop(broker.name, None)

            if drained := [old for old in former if old.is_drained]:
                await self.recorder.store(partial(changes.drop_brokers, brokers=drained))

    async def _report_former_names(self) -> None:
        async with self._layout.app.maintenance.databases() as databases:
            former = await find_former_names(self._layout, self.recorder.state, databases, time.time())

        self._reported_at = time.monotonic()
        self._log(logging.WARNING, former.findings)
        if former.moved:
            await self.recorder.store(partial(changes.record_moved, groups=former.moved))

    async def _report_other_tables(self) -> None:
        from reliamq.deployment.state.checks.other_tables import find_stranded_rows

        self._tables_reported_at = time.monotonic()
        async with self._layout.app.maintenance.databases() as databases:
            self._log(logging.ERROR, await find_stranded_rows(self._layout, self.recorder.state, databases))

    def _log(self, level: int, findings: Iterable[Finding]) -> None:
        for finding in findings:
            if finding.subject not in self._logged:
                self._logged.add(finding.subject)
                log_finding(logger, level, finding, self._layout.app.get_settings().accepted_findings)
