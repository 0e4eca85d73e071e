"""Runs the handlers of an application, with one consumer for each topic and group."""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial

import anyio

from reliamq.app.environment import Environment
from reliamq.app.features import Features
from reliamq.app.guards import Guards
from reliamq.app.registry import GroupKey, Registry
from reliamq.brokers import brokers_of, check_open_file_limit, is_external, open_when_available, with_external_topics
from reliamq.consuming import Consumer, Pipeline
from reliamq.consuming.crash_isolation import CrashIsolation
from reliamq.consuming.hung_threads import HungThreads
from reliamq.consuming.observer import Observer
from reliamq.consuming.pause_state import PauseState
from reliamq.consuming.rate_limiter import RateLimitStore
from reliamq.durability.checkpoints import LossReporters
from reliamq.extensions import WorkerContext
from reliamq.handlers.handler import call_of
from reliamq.monitoring import (
    DatabaseMonitor,
    HealthMonitor,
    attempt_callback,
    monitoring_checkpoints,
    observe_dead_letters,
    observe_subscription,
)
from reliamq.monitoring.recent_losses import RecentLosses
from reliamq.settings import Settings
from reliamq.spi import Backend, DeadLetters, EffectGuard, Subscription, return_topic
from reliamq.stores import Databases
from reliamq.stores.pauses import polling_pauses
from reliamq.stores.rate_limits import open_rate_limit_store
from reliamq.telemetry import otel
from reliamq.telemetry.health import STALL_TIMEOUT, ComponentHealth
from reliamq.telemetry.redaction import Redactor

__all__ = ["Worker"]

logger = logging.getLogger("reliamq")


class Worker:
    """Handles messages until `stop` is set. See `reliamq.Reliamq.run_worker`.

    A *source* is a topic on the broker and a group. Handlers normally have one source. Those of an external topic also
    consume from its return topic.
    """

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
        self._extensions = features.extensions
        self._reporters = reporters
        self._stop = stop

        self._losses = RecentLosses(databases, reporters)
        self._listeners = features.listeners()
        self._crash_isolation = CrashIsolation()
        self._hung_threads = HungThreads()
        self._database_monitor = DatabaseMonitor()
        self._pause_states = {group: PauseState() for _, group in registry.handlers}

    async def run(self, health: HealthMonitor) -> None:
        """Open everything that the handlers need, run the consumers, and close the databases."""
        handlers = self._registry.handlers
        sources = {source: key for key in handlers for source in self._sources_of(key)}
        components = {source: self._create_health(source, key) for source, key in sources.items()}
        check_open_file_limit(self._backend, [topic for topic, _ in sources])

        async with AsyncExitStack() as stack:
            health.register(list(components.values()))
            providers = await stack.enter_async_context(self._registry.open_providers())  # this may block for a while
            await stack.enter_async_context(health.running(list(components.values()), self._stop))

            await self._open_topics(stack)
            await stack.enter_async_context(self._databases)
            await self._databases.start_refreshing()

            # Before the guards, whose task group would wrap a ConfigurationError in an exception group
            with otel.quiet():
                await self._start_polling_pauses(stack)
                await self._start_extensions(stack)

            # Outside `quiet`, because SQLAlchemy's instrumentation skips engines that are created inside it
            opening_guards = open_when_available(self._backend, self._guards.open, stop=self._stop)
            guards = await stack.enter_async_context(opening_guards)
            stack.enter_context(otel.quiet())

            rate_limits = await stack.enter_async_context(
                open_rate_limit_store(self._settings, self._registry.all_handlers(), self._environment.clock)
            )
            dead_letters = await stack.enter_async_context(self._open_dead_letters())

            with_inbox = {source for source, key in sources.items() if self._guards.use_a_database(handlers[key])}
            monitoring = monitoring_checkpoints(
                self._settings,
                self._brokers,
                self._databases,
                components,
                groups_with_inbox=with_inbox,
                transactions=guards.get("transaction"),
                reporters=self._reporters,
                losses=self._losses,
            )
            await stack.enter_async_context(monitoring)

            consumers = [
                self._create_consumer(source, key, components[source], guards, providers, rate_limits, dead_letters)
                for source, key in sources.items()
            ]
            self._log_subscriptions()

            async with anyio.create_task_group() as tasks:
                for consumer in consumers:
                    tasks.start_soon(consumer.run, self._stop)

    async def _open_topics(self, stack: AsyncExitStack) -> None:
        """Start the codecs of the consumed topics, and open their resources unless the application already has."""
        for name in dict.fromkeys(name for name, _ in self._registry.handlers):
            topic = self._registry.topics[name]
            await topic.codec.start_consuming(self._settings.start_deadline.total_seconds(), self._stop)
            await stack.enter_async_context(topic.codec.opened())

    def _sources_of(self, key: GroupKey) -> Sequence[GroupKey]:
        topic, group = key
        if is_external(self._backend, self._registry.topics[topic]):
            return [key, (return_topic(topic), group)]
        return [key]

    def _create_health(self, source: GroupKey, key: GroupKey) -> ComponentHealth:
        topic, group = source
        # The timeout applies to an external call, and again to its handler
        timeout = max(handler.timeout * (2 if call_of(handler) else 1) for handler in self._registry.handlers[key])
        return ComponentHealth(f"topic '{topic}', group '{group}'", STALL_TIMEOUT + timeout.total_seconds())

    async def _start_polling_pauses(self, stack: AsyncExitStack) -> None:
        """Poll the database for paused groups (C16). The same poll shows whether the database is reachable."""
        url = self._settings.database
        if url is None or not self._environment.polls_pauses:
            return

        monitor = self._database_monitor
        await stack.enter_async_context(polling_pauses(self._settings, self._pause_states, monitor.record_response))
        if not url.startswith("sqlite"):  # a local file is equally reachable for every worker
            await stack.enter_async_context(monitor.running(url))

    async def _start_extensions(self, stack: AsyncExitStack) -> None:
        context = WorkerContext(
            self._settings,
            self._environment.clock,
            self._databases,
            self._registry.handlers.keys(),
            self._listeners.append,
            self._losses,
        )
        for extension in self._extensions:
            await stack.enter_async_context(extension.running(context))

    @asynccontextmanager
    async def _open_dead_letters(self) -> AsyncIterator[DeadLetters]:
        async with open_when_available(self._backend, self._backend.dead_letters, stop=self._stop) as dead_letters:
            yield observe_dead_letters(dead_letters, self._listeners)

    @asynccontextmanager
    async def _open_subscription(self, topic: str, group: str) -> AsyncIterator[Subscription]:
        subscribe = partial(self._backend.subscription, topic, group, lease=self._settings.worker.lease)
        async with open_when_available(self._backend, subscribe, stop=self._stop) as subscription:
            yield observe_subscription(subscription, self._listeners)

    def _create_consumer(
        self,
        source: GroupKey,
        key: GroupKey,
        component: ComponentHealth,
        guards: Mapping[str, EffectGuard],
        providers: Mapping[type, object],
        rate_limits: RateLimitStore | None,
        dead_letters: DeadLetters,
    ) -> Consumer:
        """Return the consumer of `source`, for the handlers that are registered under `key`."""
        source_topic, group = source
        topic = self._registry.topics[key[0]]

        system = self._brokers.backend_for(source_topic).name
        continue_traces = self._settings.traces == "continue"
        observer = Observer(
            system,
            source_topic,
            group,
            topic.reader.by_type,
            component,
            continue_traces=continue_traces,
            on_attempt=attempt_callback(self._listeners),
        )

        pipeline = Pipeline(
            topic,
            group,
            self._registry.handlers[key],
            guards=guards,
            providers=providers,
            middleware=self._registry.middleware,
            scope=self._databases.scope,
            record_error=observer.failed,
            record_postponement=component.made_progress,  # neither a restart nor another worker would shorten the wait
            rate_limits=rate_limits,
            unknown_timeout=self._settings.worker.unknown_patience,
            is_external=is_external(self._backend, topic),
            clock=self._environment.clock,
            redact=Redactor(self._registry.redactors),
        )

        return Consumer(
            self._open_subscription(source_topic, group),
            dead_letters,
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
