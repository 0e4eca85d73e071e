"""The startup steps that read and record the deployment state."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from contextlib import AsyncExitStack, aclosing, asynccontextmanager
from functools import partial

from reliamq.brokers.groups import list_groups
from reliamq.brokers.single import SingleBroker
from reliamq.deployment.state.checks.renames import RenamedSaga, check_for_renames
from reliamq.deployment.state.checks.sharing import SharingDetector
from reliamq.deployment.state.checks.starts import describe_ignored_start, groups_from_latest, record_start_positions
from reliamq.deployment.state.layout import ConfiguredBroker, Layout
from reliamq.deployment.state.monitor import StateMonitor
from reliamq.deployment.state.relaying import RestoringPublisher
from reliamq.durability.reporting import LossReporters
from reliamq.extensions import AppContext
from reliamq.maintenance import Job
from reliamq.runtime.errors import summarize_error
from reliamq.settings.brokers import DEFAULT_BROKER
from reliamq.spi import GroupListing, Publisher
from reliamq.stores import Databases
from reliamq.stores.progress_table.deployment_state import DeploymentState
from reliamq.telemetry import otel
from reliamq.topics.groups import GroupKey

__all__ = ["StateStartup"]

logger = logging.getLogger("reliamq.deployment")

CHECK_TIMEOUT_SECONDS = 15.0


class StateStartup:
    """The deployment state of an open application, or of a worker or a relay that runs without one."""

    def __init__(self, app: AppContext) -> None:
        self._app = app
        self._monitor: StateMonitor | None = None
        self._sharing: SharingDetector | None = None

    # --- opening ---------------------------------------------------------------------------------------------------

    def _open_monitor(self, layout: Layout) -> StateMonitor | None:
        if self._monitor is None and layout.brokers and self._app.create_databases().has_outbox:
            self._monitor = StateMonitor(layout)
        return self._monitor

    @asynccontextmanager
    async def declaring(self, broker: str) -> AsyncIterator[None]:
        """Surround the declaration of a broker's topics, and add the remembered groups that it lacks (C9)."""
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
    async def recording(self) -> AsyncIterator[None]:
        """Record the deployment, and keep it current during the block. Raises the error of `StateMonitor.start`."""
        async with AsyncExitStack() as stack:
            if self._app.topics and (monitor := self._open_monitor(Layout(self._app))) is not None:
                await stack.enter_async_context(monitor.running())
                await monitor.start()
            yield

    # --- relays and workers ----------------------------------------------------------------------------------------

    @asynccontextmanager
    async def restoring_groups(self, publisher: Publisher) -> AsyncIterator[Publisher]:
        """Wrap the publisher of a relay in a `RestoringPublisher`."""
        layout = Layout(self._app)
        if not layout.brokers or not self._app.create_databases().has_outbox:
            yield publisher
            return

        async with AsyncExitStack() as stack:
            monitor = self._monitor
            brokers: Sequence[ConfiguredBroker] = layout.brokers
            if monitor is None or not monitor.has_started:  # the application had no topics at startup
                monitor = StateMonitor(layout)
                with otel.quiet():
                    brokers = await monitor.start_with_remembered_topics()
                await stack.enter_async_context(monitor.running())

            yield await stack.enter_async_context(aclosing(RestoringPublisher(publisher, monitor.recorder, brokers)))

    async def refuse_renamed_sagas(self, databases: Databases) -> None:
        """Raise ConfigurationError if a saga would run again under a new name."""
        layout = Layout(self._app)
        if self._monitor is None or not layout.to_record().sagas:
            return

        try:
            await check_for_renames(layout, self._monitor.recorder.state, databases, time.time())
        except RenamedSaga:
            raise
        except Exception as error:  # the check reads a server only if a new saga may have replaced another
            raise RenamedSaga(
                f"cannot check whether a new saga is a renamed one, so start again: {summarize_error(error)}"
            ) from error

    async def refuse_new_inbox(self) -> None:
        """Raise ConfigurationError if a worker would use new tables, although the former ones have its records."""
        if self._monitor is not None:
            await self._monitor.check_tables(is_worker=True)

    def record_worker(self, groups: Collection[GroupKey]) -> None:
        """Record soon that a worker runs these groups."""
        if self._monitor is not None:
            self._monitor.recorder.add_worker(groups)
            self._monitor.wake()

    @asynccontextmanager
    async def detecting_other_databases(
        self, groups: Collection[GroupKey], reporters: LossReporters, jobs: list[Job]
    ) -> AsyncIterator[None]:
        """Report no loss for a checkpoint that another database writes, and add a job that checks a worker's groups."""
        if self._monitor is None or self._app.get_settings().database is None:
            yield
            return

        self._sharing = self._sharing or SharingDetector(Layout(self._app))
        jobs.append(Job("shared-groups", partial(self._sharing.check, groups), every=60, initial_delay=2))
        with reporters.explained_by(self._sharing.is_shared):
            yield
