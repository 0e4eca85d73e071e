"""Runs the handlers of an application, with one consumer for each topic and group."""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from functools import partial
from typing import cast

import anyio

from reliamq.app.deferred_writes import DeferredWrites
from reliamq.app.environment import Environment
from reliamq.app.features import Features
from reliamq.app.guards import Guards
from reliamq.app.limiters import Limiters
from reliamq.app.registry import Registry
from reliamq.brokers import brokers_of, check_open_file_limit, is_external, open_when_available, with_external_topics
from reliamq.brokers.composite import CompositeBackend, Source
from reliamq.consuming import Consumer, Pipeline
from reliamq.consuming.crash_isolation import CrashIsolation
from reliamq.consuming.hung_threads import HungThreads
from reliamq.consuming.observer import Observer
from reliamq.consuming.pause_state import PauseState
from reliamq.consuming.peers import Peers
from reliamq.consuming.rate_limiter import RateLimitStore
from reliamq.consuming.restarts import RestartingConsumers
from reliamq.durability.recent_losses import RecentLosses
from reliamq.durability.reporting import LossReporters
from reliamq.durability.worker import monitoring_checkpoints
from reliamq.extensions import WorkerContext
from reliamq.handlers.handler import call_of
from reliamq.maintenance import MaintenanceRunner
from reliamq.monitoring import (
    DatabaseMonitor,
    HealthMonitor,
    attempt_callback,
    observe_dead_letters,
    observe_subscription,
)
from reliamq.settings import Settings
from reliamq.spi import Backend, DeadLetters, EffectGuard, Subscription, return_topic
from reliamq.stores import Databases
from reliamq.stores.pauses import polling_pauses
from reliamq.stores.rate_limits import open_rate_limit_store
from reliamq.telemetry import otel
from reliamq.telemetry.health import STALL_TIMEOUT, ComponentHealth
from reliamq.telemetry.redaction import Redactor
from reliamq.topics.groups import GroupKey

__all__ = ["Worker"]

logger = logging.getLogger("reliamq")


@dataclass(frozen=True, slots=True)
class _Feed:
    """What one consumer reads.

    Handlers normally have one feed. Those of an external topic also consume from its return topic, and during a
    migration all handlers also consume from the previous broker.

    Attributes:
        key: The topic and the group under which its handlers are registered.
        topic: The topic on the broker.
        source: Opens its subscription and its dead letters.
        member: The backend of the single broker behind `source`.
        health: The consumer's health.
    """

    key: GroupKey
    topic: str
    source: Source
    member: Backend
    health: ComponentHealth

    @property
    def group(self) -> str:
        return self.key[1]


class Worker:
    """Handles messages until `stop` is set. See `reliamq.Reliamq.run_worker`."""

    def __init__(
        self,
        *,
        settings: Settings,
        environment: Environment,
        backend: Backend,
        databases: Databases,
        registry: Registry,
        guards: Guards,
        features: Features,
        maintenance: MaintenanceRunner,
        reporters: LossReporters,
        stop: anyio.Event,
    ) -> None:
        self._settings = settings
        self._environment = environment
        self._backend = with_external_topics(backend, registry.topics.values())
        self._brokers = brokers_of(self._backend)
        self._databases = databases
        self._registry = registry
        self._guards = guards
        self._limiters = Limiters(guards)
        self._extensions = features.extensions
        self._maintenance = maintenance
        self._reporters = reporters
        self._stop = stop
        self._consumers = RestartingConsumers(stop)

        self._losses = RecentLosses(databases, reporters)
        self._listeners = features.listeners()
        self._crash_isolation = CrashIsolation()
        self._hung_threads = HungThreads()
        self._database_monitor = DatabaseMonitor()
        self._admit = features.environment.admit
        self._peers: dict[GroupKey, Peers] = {}
        self._pause_states = {group: PauseState() for _, group in registry.handlers}

    async def run(self, health: HealthMonitor, *, is_open: bool) -> None:
        """Open everything that the handlers need, run the consumers, and close the databases."""
        handlers = self._registry.handlers
        feeds = [feed for key in handlers for feed in self._feeds_of(key)]
        components = [feed.health for feed in feeds]
        check_open_file_limit(self._backend, [topic for topic, _ in {(feed.topic, feed.group) for feed in feeds}])

        async with AsyncExitStack() as stack:
            health.register(components)
            if not await self._admit(self._stop, is_open=is_open):
                return

            providers = await stack.enter_async_context(self._registry.open_providers())  # this may block for a while
            await stack.enter_async_context(health.running(components, self._stop))

            await self._open_topics(stack)
            await stack.enter_async_context(self._databases)
            await self._databases.start_refreshing()
            with otel.quiet():
                await self._databases.share_main_engine()
            await stack.enter_async_context(self._maintenance.connected(self._brokers))

            # Before the guards, whose task group would wrap a ConfigurationError in an exception group
            with otel.quiet():
                await self._start_polling_pauses(stack)
                await self._start_notifying(stack)
                await self._start_extensions(stack, feeds)

            # Outside `quiet`, because SQLAlchemy's instrumentation skips engines that are created inside it
            opening_guards = open_when_available(
                self._backend, partial(self._guards.open, self._maintenance), stop=self._stop
            )
            guards = await stack.enter_async_context(opening_guards)
            stack.push_async_callback(self._limiters.aclose)
            stack.enter_context(otel.quiet())

            rate_limits = await stack.enter_async_context(
                open_rate_limit_store(self._settings, self._registry.all_handlers(), self._environment.clock)
            )
            dead_letters = {
                identity: await stack.enter_async_context(self._open_dead_letters(source))
                for identity, source in {id(feed.source): feed.source for feed in feeds}.items()
            }

            with_inbox = {(feed.topic, feed.group) for feed in feeds if self._guards.use_a_database(handlers[feed.key])}
            monitoring = monitoring_checkpoints(
                self._settings,
                self._brokers,
                self._databases,
                [(feed.member, (feed.topic, feed.group), feed.health) for feed in feeds],
                groups_with_inbox=with_inbox,
                transactions=guards.get("transaction"),
                reporters=self._reporters,
                losses=self._losses,
            )
            await stack.enter_async_context(monitoring)

            self._log_subscriptions()
            await self._consumers.run(
                (feed.topic, partial(self._create_consumer, feed, guards, providers, rate_limits, dead_letters))
                for feed in feeds
            )

    async def _open_topics(self, stack: AsyncExitStack) -> None:
        """Start the codecs of the consumed topics, and open their resources unless the application already has."""
        for name in dict.fromkeys(name for name, _ in self._registry.handlers):
            topic = self._registry.topics[name]
            await topic.codec.start_consuming(self._settings.start_deadline.total_seconds(), self._stop)
            await stack.enter_async_context(topic.codec.opened())

    def _feeds_of(self, key: GroupKey) -> Sequence[_Feed]:
        topic, group = key
        # The timeout applies to an external call, and again to its handler
        timeout = max(handler.timeout * (2 if call_of(handler) else 1) for handler in self._registry.handlers[key])

        def create(name: str, source: Source, member: Backend, place: str = "") -> _Feed:
            label = f"topic '{name}', group '{group}'{place}"
            return _Feed(key, name, source, member, ComponentHealth(label, STALL_TIMEOUT + timeout.total_seconds()))

        backend = self._brokers.backend_for(topic)
        if isinstance(backend, CompositeBackend):
            places = ("", " on the previous broker")
            return [create(topic, *each) for each in zip(backend.sources, backend.members, places, strict=True)]

        names = [topic, return_topic(topic)] if is_external(self._backend, self._registry.topics[topic]) else [topic]
        return [create(name, self._backend, backend) for name in names]

    async def _start_polling_pauses(self, stack: AsyncExitStack) -> None:
        """Poll the database for paused groups (C16). The same poll shows whether the database is reachable."""
        url = self._settings.database
        if url is None or not self._environment.polls_pauses:
            return

        monitor = self._database_monitor
        await stack.enter_async_context(polling_pauses(self._databases, self._pause_states, monitor.record_response))
        if not url.startswith("sqlite"):  # a local file is equally reachable for every worker
            await stack.enter_async_context(monitor.running(url))

    async def _start_notifying(self, stack: AsyncExitStack) -> None:
        """Announce the messages that handlers add on the shared connection, which the poll for pauses keeps open."""
        settings = self._settings
        url = settings.database or ""
        if not url.startswith("postgres") or self._databases.has_tenants or not self._environment.polls_pauses:
            return

        from reliamq.outbox.wakeup import is_turned_off  # it loads SQLAlchemy
        from reliamq.outbox.wakeup.forwarder import Forwarder

        if not is_turned_off(settings.relay):
            engine = await self._databases.loop_engine("the outbox")
            forwarder = Forwarder(engine, url, settings.tables, is_required=settings.relay.listen, waits_for_jobs=False)
            await stack.enter_async_context(forwarder.running())

    async def _start_extensions(self, stack: AsyncExitStack, feeds: Sequence[_Feed]) -> None:
        context = WorkerContext(
            self._settings,
            self._environment.clock,
            self._databases,
            self._registry.handlers.keys(),
            self._listeners.append,
            self._losses,
            self._consumers.restart,
            lambda key: [feed.health for feed in feeds if feed.key == key],
            lambda group: self._pause_states[group].paused_by,
            self._peers,
        )
        for extension in self._extensions:
            await stack.enter_async_context(extension.running(context))

        jobs = [job for extension in self._extensions for job in extension.worker_jobs(context)]
        await stack.enter_async_context(self._maintenance.running(jobs))

    @asynccontextmanager
    async def _open_dead_letters(self, source: Source) -> AsyncIterator[DeadLetters]:
        async with open_when_available(self._backend, source.dead_letters, stop=self._stop) as dead_letters:
            yield observe_dead_letters(dead_letters, self._listeners)

    @asynccontextmanager
    async def _open_subscription(self, feed: _Feed) -> AsyncIterator[Subscription]:
        subscribe = partial(feed.source.subscription, feed.topic, feed.group, lease=self._settings.worker.lease)
        async with open_when_available(self._backend, subscribe, stop=self._stop) as subscription:
            yield observe_subscription(subscription, self._listeners)

    def _create_consumer(
        self,
        feed: _Feed,
        guards: Mapping[str, EffectGuard],
        providers: Mapping[type, object],
        rate_limits: RateLimitStore | None,
        dead_letters: Mapping[int, DeadLetters],
    ) -> Consumer:
        key = feed.key
        group = feed.group
        topic = self._registry.topics[key[0]]
        continue_traces = self._settings.traces == "continue"
        observer = Observer(
            feed.member.name,
            feed.topic,
            group,
            topic.reader.by_type,
            feed.health,
            continue_traces=continue_traces,
            on_attempt=attempt_callback(self._listeners),
        )

        writes = cast(DeferredWrites, providers[DeferredWrites])
        pipeline = Pipeline(
            topic,
            group,
            [writes.watch(handler) for handler in self._registry.handlers[key]],
            guards=guards,
            slots_of=partial(self._limiters.slots_of, record_wait=observer.waited),
            providers=providers,
            middleware=self._registry.middleware,
            scope=self._databases.scope,
            record_error=observer.failed,
            record_postponement=feed.health.made_progress,  # no restart or other worker would shorten the wait
            rate_limits=rate_limits,
            unknown_timeout=self._settings.worker.unknown_patience,
            is_external=is_external(self._backend, topic),
            clock=self._environment.clock,
            redact=Redactor(self._registry.redactors),
            peers=self._peers.get(key),
        )

        return Consumer(
            self._open_subscription(feed),
            dead_letters[id(feed.source)],
            pipeline,
            concurrency=self._registry.concurrency(key),
            settings=self._settings.worker,
            isolation=self._crash_isolation,
            threads=self._hung_threads,
            observer=observer,
            lacks_database=partial(self._lacks_database, key),
            group_pause=self._pause_states[group],
            hooks=self._registry.dead_letter_hooks,
        )

    def _lacks_database(self, key: GroupKey) -> bool:
        return self._database_monitor.is_unreachable and self._guards.need_main_database(self._registry.handlers[key])

    def _log_subscriptions(self) -> None:
        """Log what the worker consumes, and which message types each group skips (C14)."""
        groups = ", ".join(f"'{topic}' for '{group}'" for topic, group in self._registry.handlers)
        logger.info("consuming from %s: %s", self._backend.url, groups)

        for (topic, group), handlers in self._registry.handlers.items():
            handled = {handler.message_type for handler in handlers}
            if skipped := [name for name in self._registry.topics[topic].reader.by_type if name not in handled]:
                logger.info("topic '%s': group '%s' has no handler for %s, and skips them", topic, group, skipped)
