"""Connects the deployment state to the application."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack, aclosing, asynccontextmanager

from reliamq.brokers import TopicPublisher
from reliamq.brokers.groups import list_groups
from reliamq.brokers.single import SingleBroker
from reliamq.deployment.state.checks.partitions import PartitionCheck
from reliamq.deployment.state.checks.renames import RenamedSaga, check_for_renames
from reliamq.deployment.state.checks.sharing import SharingDetector
from reliamq.deployment.state.checks.starts import describe_ignored_start, groups_from_latest, record_start_positions
from reliamq.deployment.state.checks.suite import list_checks
from reliamq.deployment.state.layout import ConfiguredBroker, Layout
from reliamq.deployment.state.monitor import StateMonitor
from reliamq.deployment.state.relaying import RestoringPublisher
from reliamq.extensions import AppContext, Extension, WorkerContext
from reliamq.maintenance import Job
from reliamq.monitoring import Check, CheckContext
from reliamq.runtime.errors import summarize_error
from reliamq.settings import Settings
from reliamq.settings.brokers import DEFAULT_BROKER
from reliamq.spi import BrokerUnavailable, GroupListing, Publisher
from reliamq.stores import Databases
from reliamq.stores.progress_table.deployment_state import DeploymentState
from reliamq.telemetry import otel

__all__ = ["DeploymentStateExtension"]

logger = logging.getLogger("reliamq.deployment")

CHECK_TIMEOUT_SECONDS = 15.0


class DeploymentStateExtension(Extension):
    """Remembers what an application has deployed, and reports what a change has left behind."""

    def __init__(self, app: AppContext) -> None:
        self._app = app
        self._monitor: StateMonitor | None = None
        self._partitions = PartitionCheck()

    # --- opening ---------------------------------------------------------------------------------------------------

    def check_settings(self, settings: Settings) -> None:
        self._monitor = None  # a failed startup may have left one

    def _open_monitor(self, layout: Layout) -> StateMonitor | None:
        if self._monitor is None and layout.brokers and self._app.create_databases().has_outbox:
            self._monitor = StateMonitor(layout)
        return self._monitor

    @asynccontextmanager
    async def declaring(self, broker: str) -> AsyncIterator[None]:
        layout = Layout(self._app)
        configured = next((entry for entry in layout.brokers if (entry.name or DEFAULT_BROKER) == broker), None)
        if configured is None:
            yield
            return

        before = await list_groups(
            SingleBroker(configured.members[0]), {topic for topic, _ in groups_from_latest(configured)}
        )
        yield

        state = DeploymentState()
        if configured.specs and (monitor := self._open_monitor(layout)) is not None:
            await monitor.recorder.load()
            state = monitor.recorder.state
            await monitor.add_broker(configured)
        if before:
            await self._report_starts(configured, state, before)

    async def _report_starts(
        self, broker: ConfiguredBroker, state: DeploymentState, before: Mapping[str, GroupListing]
    ) -> None:
        try:
            async with asyncio.timeout(CHECK_TIMEOUT_SECONDS):
                ignored = await record_start_positions(broker, state, before)
        except Exception as error:  # the check must not prevent the start
            logger.info("cannot check whether start= has taken effect: %s", summarize_error(error))
        else:
            for group in ignored:
                logger.warning("%s", describe_ignored_start(group))

    @asynccontextmanager
    async def wrap_publisher(self, publisher: TopicPublisher) -> AsyncIterator[TopicPublisher]:
        try:
            async with AsyncExitStack() as stack:
                if self._app.topics and (monitor := self._open_monitor(Layout(self._app))) is not None:
                    await stack.enter_async_context(monitor.running())
                    # Before any `opened`, in which this version joins the groups that a first state is derived from
                    await monitor.start()
                yield publisher
        finally:
            self._monitor = None

    # --- relays and workers ----------------------------------------------------------------------------------------

    @asynccontextmanager
    async def wrap_relay_publisher(self, publisher: Publisher, *, waits: bool) -> AsyncIterator[Publisher]:
        layout = Layout(self._app)
        if not layout.brokers or not self._app.create_databases().has_outbox:
            yield publisher
            return

        async with AsyncExitStack() as stack:
            monitor = self._monitor
            brokers: Sequence[ConfiguredBroker] = layout.brokers
            if monitor is None or not monitor.has_started:
                monitor = StateMonitor(layout)
                with otel.quiet():
                    brokers = await self._start_without_application(monitor, layout)
                await stack.enter_async_context(monitor.running())

            yield await stack.enter_async_context(aclosing(RestoringPublisher(publisher, monitor.recorder, brokers)))

    async def _start_without_application(self, monitor: StateMonitor, layout: Layout) -> Sequence[ConfiguredBroker]:
        """Do for a relay what `async with app` has not done, because the application is closed or has no topics."""
        recorder = monitor.recorder
        await recorder.load()

        brokers = (
            layout.brokers if layout.specs else [recorder.with_remembered_topics(broker) for broker in layout.brokers]
        )
        for broker in brokers:
            try:
                await monitor.add_broker(broker)
            except BrokerUnavailable as error:  # the first batch fails too, and the next one checks again
                logger.debug("cannot declare the remembered groups: %s", error)

        await monitor.start()
        return brokers

    @asynccontextmanager
    async def running(self, worker: WorkerContext) -> AsyncIterator[None]:
        monitor = self._monitor
        if monitor is None:
            yield
            return

        layout = Layout(self._app)
        if layout.to_record().sagas:
            await self._refuse_renamed_sagas(layout, monitor.recorder.state, worker.databases)
        await monitor.check_tables(is_worker=True)
        monitor.recorder.add_worker(worker.groups)
        monitor.wake()

        if worker.settings.database is None:
            yield
            return

        detector = SharingDetector(layout, list(worker.groups))
        job = Job("shared-groups", detector.check, every=60, initial_delay=2)
        with worker.losses.explained_by(detector.is_shared):
            async with self._app.maintenance.running([job]):
                yield

    async def _refuse_renamed_sagas(self, layout: Layout, state: DeploymentState, databases: Databases) -> None:
        try:
            await check_for_renames(layout, state, databases, time.time())
        except RenamedSaga:
            raise
        except Exception as error:  # the check reads a server only if a new saga may have replaced another
            raise RenamedSaga(
                f"cannot check whether a new saga is a renamed one, so start again: {summarize_error(error)}"
            ) from error

    # --- monitoring ------------------------------------------------------------------------------------------------

    def checks(self, context: CheckContext) -> Iterable[Check]:
        return list_checks(Layout(self._app), context, self._partitions)
