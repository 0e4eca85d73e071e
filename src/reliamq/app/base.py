"""The part of an application that has its settings, its backend and its features, and that publishes."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import (
    AbstractAsyncContextManager,
    AsyncExitStack,
    asynccontextmanager,
    contextmanager,
    nullcontext,
)
from dataclasses import replace
from datetime import timedelta
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any

from reliamq.app.declarations import Declarations
from reliamq.app.features import Features
from reliamq.app.guards import Guards
from reliamq.app.infrastructure import Infrastructure, OnDemand
from reliamq.app.transactions import Sessions
from reliamq.brokers import TopicPublisher, brokers_of, specs_for
from reliamq.brokers.verification import required_durability
from reliamq.durability.reporting import LossReporters
from reliamq.extensions import AppContext
from reliamq.handlers import Handler
from reliamq.handlers.handler import HandlerFactory
from reliamq.maintenance import MaintenanceRunner
from reliamq.monitoring import HealthMonitor, metrics_listener, observe_publisher
from reliamq.runtime.sharing import KeepAlive
from reliamq.runtime.threads import executor_of_test
from reliamq.settings import Settings
from reliamq.settings.model import with_derived_values
from reliamq.spi import (
    Backend,
    ConfigurationError,
    Confirmation,
    DistributedLock,
    Durability,
    EffectGuard,
    IdempotencyStore,
    Message,
    Publisher,
    TopicSpec,
)
from reliamq.spi.arguments import check_time
from reliamq.stores import Databases
from reliamq.stores.setup import TransactionSetup
from reliamq.telemetry import otel
from reliamq.tenancy import Tenants
from reliamq.topics import DEFAULT_DEADLINE, Topic
from reliamq.topics.binding import TopicBinding

if TYPE_CHECKING:
    from reliamq.database.sessions.factory import SessionFactory

__all__ = ["ApplicationBase", "broker_optional", "databases_of", "sessions_of"]


class ApplicationBase(Declarations):
    """What the startup steps of a `reliamq.Reliamq` work on. See that class for the arguments."""

    _health: HealthMonitor
    _custom_guard_has_inbox = False
    """Whether the guard that `transactions=` opens is known to write to `reliamq_processed`, as Django's does."""

    def __init__(
        self,
        infrastructure: Infrastructure,
        *,
        lease_store: IdempotencyStore | None,
        transactions: Callable[[], AbstractAsyncContextManager[EffectGuard]] | None,
        lifespan: Callable[[], AbstractAsyncContextManager[object]],
        tenants: Tenants | None,
        opened: Callable[[], AbstractAsyncContextManager[object]],
    ) -> None:
        super().__init__(HandlerFactory(has_session=transactions is None))
        self.tenants = tenants
        self._infrastructure = infrastructure
        self._lease_store = lease_store
        self._transactions = transactions
        self._lifespan = lifespan
        self._has_inbox = transactions is None or self._custom_guard_has_inbox
        self._maintenance = MaintenanceRunner(partial(databases_of, self))
        self._features = Features(self._create_context(opened), self._registry.schedules, tenants)
        self._connect_hooks: dict[str, list[Callable[[Any], object]]] = {}
        self._session_factories: dict[bool, SessionFactory] = {}  # by whether they are async
        self._loss_reporters = LossReporters()
        self._is_broker_optional = False
        self._is_relay_only = False
        self._may_stand_by = False
        self._on_demand: OnDemand | None = None

        # Set while the application is open
        self._stack: AsyncExitStack | None = None
        self._publisher: TopicPublisher | None = None
        self._locks: DistributedLock | None = None
        self._sessions: Sessions | None = None

    def _create_context(self, opened: Callable[[], AbstractAsyncContextManager[object]]) -> AppContext:
        return AppContext(
            topics=self._registry.topics,
            get_handlers=self._registry.all_handlers,
            handler_factory=self._handler_factory,
            add_handler=self._add_handler,
            replace_topic=self._replace_topic,
            has_inbox=self._has_inbox,
            has_own_leases=self._lease_store is not None,
            get_settings=lambda: self.settings,
            get_backend=lambda: self.backend,
            get_specs=self.specs,
            create_databases=partial(databases_of, self),
            borrow_databases=self._borrow_databases,
            maintenance=self._maintenance,
            opened=opened,
            publish=self._publish_stored,
        )

    def _replace_topic(self, old: str, topic: Topic[Any]) -> None:
        self.include(topic)
        self._registry.replace_topic(old, topic)

    def _borrow_databases(self) -> AbstractAsyncContextManager[Databases]:
        sessions = self._sessions
        if sessions is not None and sessions.loop is asyncio.get_running_loop():
            return nullcontext(sessions.databases)
        return databases_of(self)

    # --- infrastructure --------------------------------------------------------------------------------------------

    @cached_property  # not a property, because programs assign and patch it
    def settings(self) -> Settings:
        """The settings. Unless they were passed in, they are read on first use, which is normally at startup.

        Raises:
            ConfigurationError: A setting is invalid.
        """
        self._register_connector(self._infrastructure.settings)
        return with_derived_values(self._infrastructure.settings, self._registry.retry_period)

    def _framework_pool_size(self) -> int | None:
        """See `TransactionSetup.framework_pool_size`."""
        return None

    def _register_connector(self, settings: Settings) -> None:
        if self._session_factories and (url := settings.database) is not None:
            from reliamq.database.connecting.connectors import connect_like

            setup = TransactionSetup(factories=self._session_factories, database=url)
            connect_like(url, partial(setup.engine_for, url, is_async=True))

    def _add_handler(self, handler: Handler) -> None:
        super()._add_handler(handler)
        if self._has_read_settings:
            self._derive_settings()

    @property
    def _has_read_settings(self) -> bool:
        return "settings" in vars(self)

    def _derive_settings(self) -> None:
        """Update the derived settings. The inbox window depends on the retries of the handlers (I5)."""
        if (derived := with_derived_values(self.settings, self._registry.retry_period)) is not self.settings:
            self.settings = derived

    @property
    def backend(self) -> Backend:
        """The backend of the configured broker. It is created on first use, without connecting.

        Raises:
            ConfigurationError: No broker is configured. See also `reliamq.backends.open_backend`.
        """
        return self._infrastructure.backend_for(self.settings, self._registry.topics, self.specs)

    @contextmanager
    def running_in(self, surroundings: Infrastructure) -> Iterator[None]:
        """Use other settings, another broker and another clock in the block, as `reliamq.testing.run` does.

        Raises:
            ConfigurationError: The application is open.
        """
        self._require_closed()
        previous = self._infrastructure
        assigned_settings = vars(self).get("settings")

        try:
            self._use_infrastructure(surroundings)
            yield
        finally:
            self._use_infrastructure(previous)
            if assigned_settings is not None:
                self.settings = assigned_settings

    def _use_infrastructure(self, infrastructure: Infrastructure) -> None:
        self._infrastructure = infrastructure
        vars(self).pop("settings", None)
        for topic in self.topics.values():
            self._bind(topic)

    def _bind(self, topic: Topic[Any]) -> None:
        binding = TopicBinding(
            lambda: self.settings,
            self._infrastructure.clock,
            namespaces=self._features.create_namespaces(self.tenants),
            get_backend=lambda: brokers_of(self.backend).backend_for(topic.name),
            is_relay_only=lambda: self._is_relay_only,
        )
        topic.bind(self._publish, binding)

    # --- state -------------------------------------------------------------------------------------------------------

    @property
    def is_open(self) -> bool:
        """True inside `async with app`, where the application can publish."""
        return self._publisher is not None or self._defers_to_harness

    @property
    def _defers_to_harness(self) -> bool:
        """Whether the synchronous test harness runs this application, and the caller is not part of that harness."""
        return self._on_demand is not None and executor_of_test.get() is None

    def _open_on_demand(self) -> None:
        if self._on_demand is not None and self._defers_to_harness:
            self._on_demand.open()

    def _create_guards(self, handlers: Sequence[Handler], databases: Databases) -> Guards:
        return Guards(self.settings, handlers, databases, self._lease_store, self._transactions, self._has_inbox)

    async def _load_schema_ids(self) -> None:
        """Look up the schema ids for publishing. A topic with handlers may lack one, as it may only be consumed."""
        consumed = {name for name, _ in self._registry.handlers}
        for topic in list(self._registry.topics.values()):
            await topic.reader.format.load_ids(self.settings, required=topic.name not in consumed)

    def _require_closed(self) -> None:
        if self._stack is not None:
            raise ConfigurationError("the application is open already")

    # --- topics and tables -----------------------------------------------------------------------------------------

    @property
    def required_durability(self) -> Durability:
        """The setting `durability`, or else the broker's default, which is usually replicated or its best (S3)."""
        return required_durability(self.backend, self.settings)

    def specs(self) -> Sequence[TopicSpec]:
        """Return what the broker must have for each topic: its groups, its durability and its limits."""
        self._infrastructure.check_brokers(self.settings, self.topics)  # topics may have been added after the backend
        backend = self.backend
        brokers = brokers_of(backend)

        specs: list[TopicSpec] = []
        for name, topic in self.topics.items():
            durability = required_durability(brokers.backend_for(name), self.settings)
            spec = topic.spec(durability=durability, groups=self._registry.groups_of(name))
            specs += specs_for(backend, topic, spec)
        return specs

    async def create_tables(self, *, tenant: str | None = None) -> None:
        """Create missing tables for the outbox, the inbox, leases and locks. Existing tables are not changed.

        Args:
            tenant: Create only this tenant's tables. By default, those of all tenants are created.

        Raises:
            ConfigurationError: An existing table lacks a column or an index, or no database is configured.
            StoreUnavailable: Some tenants failed. The message names them.
        """
        async with databases_of(self) as databases:
            await databases.create_tables(tenant)

    # --- publishing ------------------------------------------------------------------------------------------------

    async def publish(self, message: Message, *, deadline: timedelta = DEFAULT_DEADLINE) -> Confirmation:
        """Publish a message from `Topic.message`. See `Topic.publish` for the deadline and the errors."""
        topic = self._registry.topics.get(message.topic)
        if topic is not None:
            topic.codec.check_wrapped(message)

        return await self._publish_stored(message, deadline=deadline)

    async def _publish_stored(self, message: Message, *, deadline: timedelta = DEFAULT_DEADLINE) -> Confirmation:
        """Publish a message as it is. A dead letter or a sent row may be from before its topic was encrypted."""
        # The trace goes into a copy, because the caller may publish the message again
        return await self._publish(message if otel.spans is None else replace(message), deadline=deadline)

    def _publish(self, message: Message, *, deadline: timedelta) -> Awaitable[Confirmation]:
        # Not async, because topics call this for every message, and an extra coroutine has a measurable cost
        if deadline is not DEFAULT_DEADLINE:
            check_time(f"topic '{message.topic}': deadline", deadline)
        if self._on_demand is not None:
            self._open_on_demand()
        if self._publisher is None:
            raise ConfigurationError("the application is not open; publish inside 'async with app:'")
        if (spans := otel.spans) is None:
            return self._publisher.publish(message, deadline=deadline)

        topic = self._registry.topics.get(message.topic)
        system = brokers_of(self.backend).backend_for(message.topic).name

        max_bytes = 0 if topic is None else topic.max_message_bytes + topic.codec.exempt_bytes(message)
        span = spans.begin("send", message, system, max_bytes)
        sending = self._publisher.publish(message, deadline=deadline)
        return sending if span is None else spans.end_after(span, sending)

    @asynccontextmanager
    async def _open_publisher(self, backend: Backend) -> AsyncIterator[Publisher]:
        """Open the publisher of one broker, which reports to the metrics and the listeners."""
        async with self._features.open_publisher(backend) as publisher:
            yield observe_publisher(publisher, backend.name, [metrics_listener(), *self._features.listeners()])


def databases_of(app: ApplicationBase, cache: KeepAlive | None = None) -> Databases:
    """Return a new `Databases` for an application, to use with `async with`. The application need not be open."""
    tenants = None if app.tenants is None else app._infrastructure.tenants or app.tenants
    database = app.settings.database if app._infrastructure.uses_application_engines else None
    setup = TransactionSetup(app._connect_hooks, app._session_factories, database, app._framework_pool_size())
    databases = app._features.create_databases(app.settings, tenants, setup, cache)
    return app._infrastructure.adapt_databases(databases)


def sessions_of(app: ApplicationBase) -> Sessions:
    """Return the sessions of an application. Raises ConfigurationError if it is closed."""
    app._open_on_demand()
    if app._sessions is None:
        raise ConfigurationError("the application is not open; begin transactions inside 'async with app:'")
    return app._sessions


@contextmanager
def broker_optional(app: ApplicationBase) -> Iterator[None]:
    """Let `async with app` succeed in the block while the broker is down, if the application has an outbox."""
    app._is_broker_optional = databases_of(app).has_outbox
    try:
        yield
    finally:
        app._is_broker_optional = False
