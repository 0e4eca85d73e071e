"""Runs the handlers of an application, with one member for each group on each topic."""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING

import anyio

from reliamq.app.checkpoints import monitoring_checkpoints
from reliamq.app.guards import OwnStores, open_guards
from reliamq.app.registry import GroupKey, Registry
from reliamq.brokers import backend_of
from reliamq.brokers.availability import open_when_available
from reliamq.brokers.external import is_joined, joining
from reliamq.brokers.open_files import check_open_file_limit
from reliamq.consuming import Consumer, Pipeline
from reliamq.consuming.crash_isolation import CrashIsolation
from reliamq.consuming.hung_threads import HungThreads
from reliamq.consuming.observer import Observer
from reliamq.consuming.pause_state import PauseState
from reliamq.consuming.rate_limiter import RateLimitStore
from reliamq.monitoring.health import HealthMonitor
from reliamq.monitoring.reachability import DatabaseMonitor
from reliamq.runtime.clock import Clock
from reliamq.runtime.tasks import background_tasks
from reliamq.schedules.runner import keeping_schedules
from reliamq.settings import Settings
from reliamq.spi import Backend, DeadLetters, EffectGuard, return_topic
from reliamq.stores.pauses import hearing_pauses
from reliamq.stores.rate_limits import open_rate_limit_store
from reliamq.telemetry import otel
from reliamq.telemetry.health import STUCK_SECONDS, Pulse
from reliamq.tenancy.context import for_its_tenant

if TYPE_CHECKING:  # it loads SQLAlchemy
    from reliamq.tenancy.directory import TenantDirectory

__all__ = ["Worker"]

logger = logging.getLogger("reliamq")


@dataclass
class Worker:
    """Handles messages until `stop` is set.  hears_pauses: whether it asks the database for paused groups."""

    settings: Settings
    backend: Backend
    registry: Registry
    stores: OwnStores
    stop: anyio.Event
    clock: Clock
    hears_pauses: bool = True
    _suspects: CrashIsolation = field(default_factory=CrashIsolation)
    _threads: HungThreads = field(default_factory=HungThreads)
    _database: DatabaseMonitor | None = None
    _sites: TenantDirectory | None = None
    _timetable: RateLimitStore | None = None
    _switches: Mapping[str, PauseState] = field(default_factory=dict)

    async def run(self, vitals: HealthMonitor) -> None:
        """Open what the handlers need, and run all members; see `reliamq.Reliamq.run_worker`."""
        backend = joining(self.backend, self.registry.topics.values())
        sources = {(name, key[1]): key for key in self.registry.handlers for name in self._sources_of(key[0])}
        pulses = {source: self._pulse(source, key) for source, key in sources.items()}
        check_open_file_limit(backend, [topic for topic, _ in sources])
        async with AsyncExitStack() as stack:
            vitals.expect(list(pulses.values()))
            providers = await stack.enter_async_context(self.registry.open_providers())  # this may block for a while
            await stack.enter_async_context(vitals.running(list(pulses.values()), self.stop))
            self._sites = await self._follow_tenants(stack)
            with otel.quiet():  # before the guards, whose task group would wrap a ConfigurationError
                scheduling = keeping_schedules(self.registry, self.settings, self._sites, self.clock)
                await stack.enter_async_context(scheduling)
            guarding = partial(open_guards, self.settings, self.registry.all_handlers(), self.stores, self._sites)
            guards = await stack.enter_async_context(open_when_available(backend, guarding, stop=self.stop))
            # Open the guards first, because SQLAlchemy's instrumentation skips engines that are made inside `quiet`
            stack.enter_context(otel.quiet())
            timetable = open_rate_limit_store(self.settings, self.registry.all_handlers(), self.clock)
            self._timetable = await stack.enter_async_context(timetable)
            dead_letters = await stack.enter_async_context(
                open_when_available(backend, backend.dead_letters, stop=self.stop)
            )
            self._switches = await self._follow_pauses(stack)
            monitoring = monitoring_checkpoints(
                self.settings,
                backend,
                pulses,
                groups_with_inbox={source for source, key in sources.items() if self._has_inbox_in_database(key)},
                transactions=guards.get("transaction"),
            )
            await stack.enter_async_context(monitoring)
            members = [
                self._member(backend, source[0], key, pulses[source], guards, providers, dead_letters)
                for source, key in sources.items()
            ]
            self._announce()
            async with anyio.create_task_group() as working:
                for member in members:
                    working.start_soon(member.run, self.stop)

    async def _follow_tenants(self, stack: AsyncExitStack) -> TenantDirectory | None:
        """Return the sites of the tenants, which stay up to date until `stack` closes; None: there are no tenants."""
        if self.stores.tenants is None:
            return None
        from reliamq.tenancy.directory import open_directory

        sites = await stack.enter_async_context(open_directory(self.stores.tenants, self.settings))
        with otel.quiet():
            await stack.enter_async_context(background_tasks(sites.keep_current()))
        return sites

    async def _follow_pauses(self, stack: AsyncExitStack) -> Mapping[str, PauseState]:
        """Return a switch for each group, which says until `stack` closes whether the group is paused."""
        switches = {group: PauseState() for _, group in self.registry.handlers}
        if self.hears_pauses and self.settings.database is not None:
            monitor = DatabaseMonitor(self.settings.database)
            await stack.enter_async_context(hearing_pauses(self.settings, switches, monitor.note_answer))

            if not self.settings.database.startswith("sqlite"):  # a file is no closer to any other worker
                await stack.enter_async_context(monitor.running())
                self._database = monitor
        return switches

    def _lacks_database(self, key: GroupKey) -> bool:
        """Return whether a handler of a topic and group needs the database, and this worker cannot reach it."""
        if self._database is None or not self._database.is_unreachable:
            return False

        # A tenant with a database of its own must not wait for the one in the settings
        sites = () if self._sites is None else self._sites.current.values()
        has_transactions = all(site.tenant.database in (None, self.settings.database) for site in sites)
        has_leases = self.stores.leases is None and self.settings.leases is None
        needs = {"transaction": has_transactions, "lease": has_leases, "repeatable": False}

        return any(needs[handler.effects] or handler.rate is not None for handler in self.registry.handlers[key])

    def _has_inbox_in_database(self, key: GroupKey) -> bool:
        """Return whether a handler of a topic and group keeps processed ids or leases in the application's database."""
        effects = {handler.effects for handler in self.registry.handlers[key]}
        has_leases = self.stores.leases is None and self.settings.leases is None
        return "transaction" in effects or ("lease" in effects and has_leases)

    def _sources_of(self, topic: str) -> Sequence[str]:
        """Return the topics on the broker from which the messages of a topic come."""
        return [topic, return_topic(topic)] if is_joined(self.backend, self.registry.topics[topic]) else [topic]

    def _announce(self) -> None:
        """Log what the worker consumes, and which types each group passes over (C14)."""
        groups = ", ".join(f"'{topic}' for '{group}'" for topic, group in self.registry.handlers)
        logger.info("consuming from %s: %s", self.backend.url, groups)
        for (topic, group), handlers in self.registry.handlers.items():
            wanted = {handler.message_type for handler in handlers}
            if others := [name for name in self.registry.topics[topic].reader.by_type if name not in wanted]:
                logger.info("topic '%s': group '%s' has no handler for %s, and passes them over", topic, group, others)

    def _pulse(self, source: GroupKey, key: GroupKey) -> Pulse:
        longest = max(handler.timeout for handler in self.registry.handlers[key])
        return Pulse("topic '{}', group '{}'".format(*source), STUCK_SECONDS + longest.total_seconds())

    def _member(
        self,
        backend: Backend,
        source: str,
        key: GroupKey,
        pulse: Pulse,
        guards: Mapping[str, EffectGuard],
        providers: Mapping[type, object],
        dead_letters: DeadLetters,
    ) -> Consumer:
        """Return a member of a group.  source: the topic on the broker.  key: the topic and group of its handlers."""
        topic, group = self.registry.topics[key[0]], key[1]
        continues = self.settings.traces == "continue"
        system = backend_of(backend, source).name
        observer = Observer(system, source, group, topic.reader.by_type, pulse, continues=continues)
        outermost = [] if self._sites is None else [partial(for_its_tenant, self._sites)]
        pipeline = Pipeline(
            topic,
            group,
            self.registry.handlers[key],
            guards=guards,
            providers=providers,
            middleware=[*outermost, *self.registry.middleware],
            note_error=observer.failed,
            note_waiting=pulse.made_progress,  # neither a restart nor another worker would shorten the wait
            timetable=self._timetable,
            unknown_patience=self.settings.worker.unknown_patience,
            is_foreign=is_joined(backend, topic),
            clock=self.clock,
        )
        subscribe = partial(backend.subscription, source, group, lease=self.settings.worker.lease)
        return Consumer(
            open_when_available(backend, subscribe, stop=self.stop),
            dead_letters,
            pipeline,
            concurrency=self.registry.concurrency(key),
            settings=self.settings.worker,
            suspects=self._suspects,
            threads=self._threads,
            observer=observer,
            lacks_database=partial(self._lacks_database, key),
            switch=self._switches[group],
        )
