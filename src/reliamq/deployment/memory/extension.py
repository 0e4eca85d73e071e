"""Connects the memory of a deployment to the application."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AsyncExitStack, aclosing, asynccontextmanager
from dataclasses import replace
from math import inf
from weakref import WeakKeyDictionary

from reliamq.brokers import Brokers, TopicPublisher
from reliamq.brokers.groups import list_groups
from reliamq.brokers.single import SingleBroker
from reliamq.deployment.memory.checks.renames import RenamedSaga, check_for_renames
from reliamq.deployment.memory.checks.sharing import SharingDetector
from reliamq.deployment.memory.checks.starts import describe_ignored_start, groups_from_latest, judge_starts
from reliamq.deployment.memory.checks.survey import survey
from reliamq.deployment.memory.layout import Layout, Site
from reliamq.deployment.memory.records import Memory
from reliamq.deployment.memory.relaying import RestoringPublisher
from reliamq.deployment.memory.watch import Watch
from reliamq.extensions import AppContext, Extension, WorkerContext
from reliamq.monitoring import Status
from reliamq.runtime.errors import summarize_error
from reliamq.runtime.polling import poll
from reliamq.runtime.tasks import background_tasks
from reliamq.settings import Settings
from reliamq.settings.brokers import DEFAULT_BROKER
from reliamq.spi import BrokerUnavailable, Finding, GroupListing, Publisher
from reliamq.stores import Databases
from reliamq.telemetry import otel

__all__ = ["MemoryExtension"]

logger = logging.getLogger("reliamq.deployment")

CHECK_TIMEOUT_SECONDS = 15.0
SHARING_SECONDS = 60.0
FIRST_SHARING_SECONDS = 2.0
"""A process that has just started has more urgent work."""
SURVEY_SECONDS = 10.0
"""How long a reader of the status reuses its findings."""


class MemoryExtension(Extension):
    """Remembers what an application has deployed, and reports what a change has left behind."""

    def __init__(self, app: AppContext) -> None:
        self._app = app
        self._watch: Watch | None = None
        self._surveys = WeakKeyDictionary[Databases, tuple[float, Sequence[Finding]]]()

    # --- opening ---------------------------------------------------------------------------------------------------

    def check_settings(self, settings: Settings) -> None:
        self._watch = None  # a failed startup may have left one

    def _open_watch(self, layout: Layout) -> Watch | None:
        if self._watch is None and layout.sites and self._app.create_databases().has_outbox:
            self._watch = Watch(layout)
        return self._watch

    @asynccontextmanager
    async def declaring(self, broker: str) -> AsyncIterator[None]:
        layout = Layout(self._app)
        site = next((site for site in layout.sites if (site.name or DEFAULT_BROKER) == broker), None)
        if site is None:
            yield
            return

        before = await list_groups(SingleBroker(site.members[0]), {topic for topic, _ in groups_from_latest(site)})
        yield

        memory = Memory()
        if site.specs and (watch := self._open_watch(layout)) is not None:
            await watch.recorder.load()
            memory = watch.recorder.memory
            await watch.add_site(site)
        if before:
            await self._report_starts(site, memory, before)

    async def _report_starts(self, site: Site, memory: Memory, before: Mapping[str, GroupListing]) -> None:
        try:
            async with asyncio.timeout(CHECK_TIMEOUT_SECONDS):
                ignored = await judge_starts(site, memory, before)
        except Exception as error:  # the check must not prevent the start
            logger.info("cannot check whether start= has taken effect: %s", summarize_error(error))
        else:
            for group in ignored:
                logger.warning("%s", describe_ignored_start(group))

    @asynccontextmanager
    async def wrap_publisher(self, publisher: TopicPublisher) -> AsyncIterator[TopicPublisher]:
        try:
            async with AsyncExitStack() as stack:
                if self._app.topics and (watch := self._open_watch(Layout(self._app))) is not None:
                    await stack.enter_async_context(watch.running())
                yield publisher
        finally:
            self._watch = None

    async def opened(self, brokers: Brokers, databases: Databases) -> None:
        if self._watch is not None:
            await self._watch.start()

    # --- relays and workers ----------------------------------------------------------------------------------------

    @asynccontextmanager
    async def wrap_relay_publisher(self, publisher: Publisher, *, waits: bool) -> AsyncIterator[Publisher]:
        layout = Layout(self._app)
        if not layout.sites or not self._app.create_databases().has_outbox:
            yield publisher
            return

        async with AsyncExitStack() as stack:
            watch = self._watch
            sites: Sequence[Site] = layout.sites
            if watch is None or not watch.has_started:
                watch = Watch(layout)
                with otel.quiet():
                    sites = await self._start_without_application(watch, layout)
                await stack.enter_async_context(watch.running())

            yield await stack.enter_async_context(aclosing(RestoringPublisher(publisher, watch.recorder, sites)))

    async def _start_without_application(self, watch: Watch, layout: Layout) -> Sequence[Site]:
        """Do for a relay what `async with app` has not done, because the application is closed or has no topics."""
        recorder = watch.recorder
        await recorder.load()

        sites = layout.sites if layout.specs else [recorder.with_remembered_topics(site) for site in layout.sites]
        for site in sites:
            try:
                await watch.add_site(site)
            except BrokerUnavailable as error:  # the first batch fails too, and the next one checks again
                logger.debug("cannot declare the remembered groups: %s", error)

        await watch.start()
        return sites

    @asynccontextmanager
    async def running(self, worker: WorkerContext) -> AsyncIterator[None]:
        watch = self._watch
        if watch is None:
            yield
            return

        layout = Layout(self._app)
        if layout.lineup().sagas:
            await self._refuse_renamed_sagas(layout, watch.recorder.memory, worker.databases)
        watch.recorder.add_worker(worker.groups)
        watch.wake()

        if worker.settings.database is None:
            yield
            return

        def log_error(error: Exception) -> None:
            logger.debug("cannot check whether a group is shared: %s", summarize_error(error))

        detector = SharingDetector(layout, list(worker.groups))
        checking = poll(detector.check, SHARING_SECONDS, log_error, initial_delay=FIRST_SHARING_SECONDS)
        with worker.losses.explained_by(detector.is_shared):
            async with background_tasks(checking, name="reliamq shared groups"):
                yield

    async def _refuse_renamed_sagas(self, layout: Layout, memory: Memory, databases: Databases) -> None:
        try:
            await check_for_renames(layout, memory, databases, time.time())
        except RenamedSaga:
            raise
        except Exception as error:  # the check reads a server only if a new saga may have replaced another
            raise RenamedSaga(
                f"cannot check whether a new saga is a renamed one, so start again: {summarize_error(error)}"
            ) from error

    # --- monitoring ------------------------------------------------------------------------------------------------

    async def status(self, status: Status, databases: Databases) -> Status:
        surveyed_at, findings = self._surveys.get(databases, (-inf, ()))
        if time.monotonic() >= surveyed_at + SURVEY_SECONDS:
            layout = Layout(self._app)
            layout.sites = [site for site in layout.sites if (site.name or DEFAULT_BROKER) not in status.away]
            findings = tuple(await survey(layout, databases, with_partitions=True)) if layout.sites else ()
            self._surveys[databases] = (time.monotonic(), findings)

        return replace(status, findings=(*status.findings, *findings))

    async def audit(self, settings: Settings) -> Sequence[Finding]:
        layout = Layout(self._app)
        if not layout.sites or not layout.specs:  # without the application, every name would look like a former one
            return ()

        async with self._app.create_databases() as databases:
            return await survey(layout, databases, with_partitions=False)
