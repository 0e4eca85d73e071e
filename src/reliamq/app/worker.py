"""Runs the handlers of an application, with one consumer for each topic and group."""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Collection, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass
from functools import partial
from typing import cast

import anyio

from reliamq.app.base import ApplicationBase, databases_of
from reliamq.app.deferred_writes import DeferredWrites
from reliamq.app.entry_point import EntryPoint, Role
from reliamq.app.limiters import Limiters
from reliamq.app.session_setup import with_contexts
from reliamq.brokers import brokers_of, check_open_file_limit, is_external, open_when_available, with_external_topics
from reliamq.brokers.composite import CompositeBackend, Source
from reliamq.durability.recent_losses import RecentLosses
from reliamq.extensions import WorkerContext
from reliamq.handlers.handler import call_of
from reliamq.monitoring import (
    DatabaseMonitor,
    attempt_callback,
    observe_dead_letters,
    observe_subscription,
)
from reliamq.runtime.waits import Waits
from reliamq.spi import Backend, DeadLetters, Subscription, return_topic
from reliamq.stores.pauses import polling_pauses
from reliamq.stores.rate_limits import open_rate_limit_store
from reliamq.telemetry import otel
from reliamq.telemetry.health import STALL_TIMEOUT, ComponentHealth
from reliamq.telemetry.redaction import Redactor
from reliamq.topics.groups import GroupKey
lazy from reliamq.consuming import Consumer, Pipeline
lazy from reliamq.consuming.crash_isolation import CrashIsolation
lazy from reliamq.consuming.hung_threads import HungThreads
lazy from reliamq.consuming.observer import Observer
lazy from reliamq.consuming.restarts import RestartingConsumers
lazy from reliamq.durability.worker import monitoring_checkpoints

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


class Worker(EntryPoint):
    """One call of `reliamq.Reliamq.run_worker`. Its startup steps are listed in `reliamq.app.startup`."""

    def __init__(
        self,
        app: ApplicationBase,
        stop: anyio.Event,
        outer: EntryPoint | None,
        groups: Collection[str],
        topics: Collection[str],
    ) -> None:
        label = f"the worker of {', '.join([*groups, *topics])}" if groups or topics else "the worker"
        super().__init__(app, Role.STANDALONE_WORKER if outer is None else Role.INNER_WORKER, label, stop, outer)
        self._select = partial(app._registry.select, groups, topics)
        self._registry = self._select()  # rejects an unknown name before anything waits

    # --- startup steps ---------------------------------------------------------------------------------------------

    def check_open_files(self) -> None:
        """Raise ConfigurationError if the subscriptions cannot fit into the limit on open files."""
        topics = [name for topic, _ in self._registry.handlers for name in self._consumed_topics(topic)]
        check_open_file_limit(self.app.backend, topics)

    def select_handlers(self) -> None:
        """Create the parts of the worker, without connecting. A schedule may have got another topic by now."""
        app = self.app
        self._settings = app.settings
        self._infrastructure = app._infrastructure
        self._registry = app._infrastructure.registry_for_worker(self._select())
        self._registry.handlers = with_contexts(self._registry.handlers, app._session_factories)
        self._backend = with_external_topics(self.brokers.backend, self._registry.topics.values())
        self._brokers = brokers_of(self._backend)

        self.databases = databases_of(app)
        self._guards = app._create_guards(self._registry.all_handlers(), self.databases)
        self._limiters = Limiters(self._guards)
        self._consumers = RestartingConsumers(self.stop)
        self._listeners = self.features.listeners()
        self._crash_isolation = CrashIsolation()
        self._hung_threads = HungThreads()
        self._database_monitor = DatabaseMonitor()
        self._dead_letters: dict[int, DeadLetters] = {}  # by the `id` of their source

        feeds = {key: self._feeds_of(key) for key in self._registry.handlers}
        self._feeds = [feed for key in feeds for feed in feeds[key]]

        self.context: WorkerContext = WorkerContext(
            settings=self._settings,
            clock=self._infrastructure.clock,
            databases=self.databases,
            groups=self._registry.handlers.keys(),
            add_listener=self._listeners.append,
            losses=RecentLosses(self.databases, self.app._loss_reporters),
            resubscribe=self._consumers.restart,
            health_of=lambda key: [feed.health for feed in feeds.get(key, ())],
            peers={},
        )

    async def check_tables_of_own_sagas(self) -> None:
        if self.features.saga_extension is not None and self.features.saga_extension.sagas_of(self.context):
            await self.check_saga_tables()

    async def open_providers(self) -> None:
        """Open the provided values, which may block for a while. From then on, a blocked event loop fails liveness."""
        self._providers = await self.stack.enter_async_context(self._registry.open_providers())
        components = [feed.health for feed in self._feeds]
        await self.stack.enter_async_context(self.app._health.running(components, self.stop))

    async def open_topics(self) -> None:
        """Start the codecs of the consumed topics, and open their resources unless the application already has."""
        for name in dict.fromkeys(name for name, _ in self._registry.handlers):
            topic = self._registry.topics[name]
            await topic.codec.start_consuming(self._settings.start_deadline.total_seconds(), self.stop)
            await self.stack.enter_async_context(topic.codec.opened())

    async def open_databases(self) -> None:
        await self.stack.enter_async_context(self.databases)
        await self.databases.start_refreshing()
        await self.databases.share_main_engine()
        await self.stack.enter_async_context(self.app._maintenance.connected(self._brokers))

        await self._start_polling_pauses()
        await self._start_notifying()

    async def start_features(self) -> None:
        for extension in self.features.extensions:
            await self.stack.enter_async_context(extension.running(self.context))

    def start_jobs(self) -> AbstractAsyncContextManager[None]:
        jobs = [job for extension in self.features.extensions for job in extension.worker_jobs(self.context)]
        return self.app._maintenance.running([*self.jobs, *jobs])

    async def open_guards(self) -> None:
        """Open the inbox, the leases and the rate limits, and keep the worker's statements out of later traces."""
        opening = open_when_available(self._backend, partial(self._guards.open, self.app._maintenance), stop=self.stop)
        self._open_guards = await self.stack.enter_async_context(opening)
        self.stack.push_async_callback(self._limiters.aclose)
        self.stack.enter_context(otel.quiet())

        rate_limits = open_rate_limit_store(self._settings, self._registry.all_handlers(), self._infrastructure.clock)
        self._rate_limits = await self.stack.enter_async_context(rate_limits)

    async def open_dead_letters(self) -> None:
        for identity, source in {id(feed.source): feed.source for feed in self._feeds}.items():
            opening = open_when_available(self._backend, source.dead_letters, stop=self.stop)
            dead_letters = await self.stack.enter_async_context(opening)
            self._dead_letters[identity] = observe_dead_letters(dead_letters, self._listeners)

    def monitoring_checkpoints(self) -> AbstractAsyncContextManager[None]:
        handlers = self._registry.handlers
        with_inbox = [feed for feed in self._feeds if self._guards.use_a_database(handlers[feed.key])]
        return monitoring_checkpoints(
            self._settings,
            self._brokers,
            self.databases,
            [(feed.member, (feed.topic, feed.group), feed.health) for feed in self._feeds],
            groups_with_inbox={(feed.topic, feed.group) for feed in with_inbox},
            transactions=self._open_guards.get("transaction"),
            reporters=self.app._loss_reporters,
            losses=self.context.losses,
        )

    # --- consuming -------------------------------------------------------------------------------------------------

    async def consume(self) -> None:
        """Run the consumers until `stop` is set."""
        self._log_subscriptions()
        await self._consumers.run((feed.topic, partial(self._create_consumer, feed)) for feed in self._feeds)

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

        return [create(name, self._backend, backend) for name in self._consumed_topics(topic)]

    def _consumed_topics(self, topic: str) -> Sequence[str]:
        return [topic, return_topic(topic)] if is_external(self.app.backend, self.app.topics[topic]) else [topic]

    async def _start_polling_pauses(self) -> None:
        """Poll the database for paused groups (C16). The same poll shows whether the database is reachable."""
        url = self._settings.database
        if url is None or not self._infrastructure.polls_pauses:
            return

        waits: dict[str, list[Waits]] = {}
        for feed in self._feeds:
            waits.setdefault(feed.group, []).append(feed.health.waits)

        monitor = self._database_monitor
        await self.stack.enter_async_context(polling_pauses(self.databases, waits, monitor.record_response))
        if not url.startswith("sqlite"):  # a local file is equally reachable for every worker
            await self.stack.enter_async_context(monitor.running(url))

    async def _start_notifying(self) -> None:
        """Announce the messages that handlers add on the shared connection, which the poll for pauses keeps open."""
        settings = self._settings
        url = settings.database or ""
        if not url.startswith("postgres") or self.databases.has_tenants or not self._infrastructure.polls_pauses:
            return

        from reliamq.outbox.wakeup import is_turned_off  # it loads SQLAlchemy
        from reliamq.outbox.wakeup.forwarder import Forwarder

        if not is_turned_off(settings.relay):
            engine = await self.databases.loop_engine("the outbox")
            forwarder = Forwarder(engine, url, settings.tables, is_required=settings.relay.listen, waits_for_jobs=False)
            await self.stack.enter_async_context(forwarder.running())

    @asynccontextmanager
    async def _open_subscription(self, feed: _Feed) -> AsyncIterator[Subscription]:
        subscribe = partial(feed.source.subscription, feed.topic, feed.group, lease=self._settings.worker.lease)
        async with open_when_available(self._backend, subscribe, stop=self.stop) as subscription:
            yield observe_subscription(subscription, self._listeners)

    def _create_consumer(self, feed: _Feed) -> Consumer:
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

        writes = cast(DeferredWrites, self._providers[DeferredWrites])
        pipeline = Pipeline(
            topic,
            group,
            [writes.watch(handler) for handler in self._registry.handlers[key]],
            guards=self._open_guards,
            slots_of=partial(self._limiters.slots_of, record_wait=observer.waited),
            providers=self._providers,
            middleware=self._registry.middleware,
            scope=self.databases.scope,
            record_error=observer.failed,
            record_failure=feed.health.record_failure,
            record_postponement=feed.health.made_progress,  # no restart or other worker would shorten the wait
            rate_limits=self._rate_limits,
            unknown_timeout=self._settings.worker.unknown_patience,
            is_external=is_external(self._backend, topic),
            clock=self._infrastructure.clock,
            redact=Redactor(self._registry.redactors),
            peers=self.context.peers.get(key),
            waits_out_outages=self._settings.profile == "production",
        )

        return Consumer(
            self._open_subscription(feed),
            self._dead_letters[id(feed.source)],
            pipeline,
            concurrency=self._registry.concurrency(key),
            settings=self._settings.worker,
            isolation=self._crash_isolation,
            threads=self._hung_threads,
            observer=observer,
            lacks_database=partial(self._lacks_database, key),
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
