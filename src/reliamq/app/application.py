"""The application object: users declare topics and handlers on it, and open it to publish and to consume.

`async with app` connects to the broker, declares the topics, audits the broker and opens the publisher. A broker
without the required durability is rejected before it receives a message (S3). Leaving the block closes everything.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from contextlib import (
    AbstractAsyncContextManager,
    AsyncExitStack,
    aclosing,
    asynccontextmanager,
    contextmanager,
    nullcontext,
)
from dataclasses import replace
from datetime import datetime, timedelta
from functools import cached_property, partial
from types import TracebackType
from typing import TYPE_CHECKING, Any, Self, TypeVar, overload

import anyio

from reliamq.app.builtin_extensions import PauseExtension, PublishMetricsExtension, ScheduleExtension, TenantExtension
from reliamq.app.claim_checks import PacketLimitExtension, publisher_with_uploads
from reliamq.app.connect_hooks import connection_class_of_hook
from reliamq.app.declarations import Declarations
from reliamq.app.environment import Environment, create_databases
from reliamq.app.extensions import Extension, listeners_of
from reliamq.app.guards import Guards
from reliamq.app.history_extension import HistoryExtension
from reliamq.app.lifespan import call_lifespan, check_lifespan
from reliamq.app.recipients import Recipients
from reliamq.app.relay import run_relays
from reliamq.app.transactions import Sessions
from reliamq.app.worker import Worker
from reliamq.brokers import (
    Brokers,
    DeferredLocks,
    DeferredPublisher,
    TopicPublisher,
    brokers_of,
    required_durability,
    retry_until_available,
    specs_for,
    verify_durability,
    with_external_topics,
)
from reliamq.consuming import DeadLetterDesk
from reliamq.consuming.dead_letters import BeforeRemoval
from reliamq.handlers import Handler
from reliamq.handlers.connections import ASYNC_CONNECTIONS, require_connection_name
from reliamq.handlers.handler import HandlerFactory
from reliamq.history.context import HistoryContext
from reliamq.history.results import History, Reconciliation, ReconciliationStatus
from reliamq.monitoring import (
    HealthMonitor,
    Status,
    observe_publisher,
    open_status_reader,
    poll_gauges,
    poll_saga_gauges,
)
from reliamq.runtime.tasks import background_tasks
from reliamq.runtime.unprotected import (
    SECOND_TRANSACTION,
    warn_if_transactional,
)
from reliamq.settings import Settings
from reliamq.spi import (
    Backend,
    ConfigurationError,
    Confirmation,
    DistributedLock,
    Durability,
    EffectGuard,
    FencingToken,
    Finding,
    IdempotencyStore,
    Message,
    OutboxClaims,
    OutboxStore,
    Publisher,
    TopicSpec,
)
from reliamq.spi.arguments import check_time, need
from reliamq.stores import Databases
from reliamq.stores.leases import DEFAULT_LOCK_LEASE, check_lock_arguments, open_locks, require_lease_store
from reliamq.stores.pauses import Paused, Pauses
from reliamq.telemetry import otel
from reliamq.telemetry.health import ComponentHealth, Health
from reliamq.telemetry.logs import enable_loggers
from reliamq.tenancy import Tenants, check_tenants
from reliamq.topics import DEFAULT_DEADLINE, Topic
from reliamq.topics.binding import TopicBinding

if TYPE_CHECKING:  # an application without a database starts faster without SQLAlchemy
    from sqlalchemy.ext.asyncio import AsyncSession

    from reliamq.app.saga_extension import SagaExtension
    from reliamq.sagas import Saga
    from reliamq.sagas.runner import CurrentTransaction

__all__ = ["Reliamq", "broker_optional", "databases_of", "history_context", "sessions_of", "status_reader"]

C = TypeVar("C")
HookT = TypeVar("HookT", bound=Callable[[Any], object])


class Reliamq(Declarations):
    """An application, which connects topics and handlers to a broker and a database.

    Args:
        settings: By default, they are read from environment variables and files when the application starts.
        backend: Serves every topic instead of the brokers in the settings, for example in a test.
        lease_store: Stores the leases of `effects="lease"` and `call=`. The default is the server in
            `settings.leases`, or else the database.
        transactions: Opens the guard of `effects="transaction"` for a library other than SQLAlchemy, such as Django.
            Handlers then get no session, and the guard must delete expired processed ids itself.
        lifespan: A function that takes the application and returns an async context manager. It is entered before
            everything else opens, and exited after everything else has closed.
        tenants: A sync or async function that returns every `Tenant`. It is called every few seconds, and when a
            message names an unknown tenant. Commands call it without the lifespan.

    Raises:
        ConfigurationError: An argument is invalid.
    """

    def __init__(
        self,
        settings: Settings | None = None,
        *,
        backend: Backend | None = None,
        lease_store: IdempotencyStore | None = None,
        transactions: Callable[[], AbstractAsyncContextManager[EffectGuard]] | None = None,
        lifespan: Callable[[Reliamq], AbstractAsyncContextManager[object]] | None = None,
        tenants: Tenants | None = None,
    ) -> None:
        expected = "Settings, such as Settings(broker='embedded:///app.db')"
        need(settings is None or isinstance(settings, Settings), "Reliamq: settings", expected, settings)
        check_lifespan(lifespan)
        check_tenants(tenants, has_own_transactions=transactions is not None)

        super().__init__(HandlerFactory(has_session=transactions is None))
        self.tenants = tenants
        self._environment = Environment(settings, backend)
        self._lease_store = lease_store
        self._transactions = transactions
        self._lifespan = lifespan
        self._connect_hooks: dict[str, list[Callable[[Any], object]]] = {}
        self._health = HealthMonitor(self._poll_gauges)
        self._is_broker_optional = False
        self._is_relay_only = False

        # Set while the application is open
        self._stack: AsyncExitStack | None = None
        self._brokers: Brokers | None = None
        self._publisher: TopicPublisher | None = None
        self._deferred: DeferredPublisher | None = None  # behind `_publisher`, if the broker may connect later
        self._locks: DistributedLock | None = None
        self._sessions: Sessions | None = None

        self._history = HistoryExtension(
            self._registry,
            partial(databases_of, self),
            partial(history_context, self),
            has_inbox=transactions is None,
            has_own_leases=lease_store is not None,
        )

        self._extensions: list[Extension] = []
        self._add_extension(ScheduleExtension(self._registry.schedules))
        self._add_extension(PauseExtension())
        self._add_extension(PublishMetricsExtension())
        self._add_extension(PacketLimitExtension(self._registry.topics))
        self._add_extension(self._history)
        if tenants is not None:
            self._add_extension(TenantExtension())

    def __repr__(self) -> str:
        return f"<Reliamq on {self._environment} with topics {', '.join(self.topics) or '(none)'}>"

    def _add_extension(self, extension: Extension) -> None:
        """Add an extension while the application is closed. See `reliamq.app.extensions`."""
        self._require_closed()
        self._extensions.append(extension)
        self._handler_factory.parameters.update(extension.parameters())

    def on_connect(self, function: HookT) -> HookT:
        """Call the decorated function with each new database connection for handlers and for `transaction`.

        The type of its parameter selects the connections. An `async def` takes `asyncpg.Connection` or
        `psycopg.AsyncConnection`. A plain `def` takes `psycopg.Connection`, or, for sessions,
        `sqlalchemy.engine.interfaces.DBAPIConnection`. Several functions are called in the order of registration, and
        their statements are then committed.

        Raises:
            ConfigurationError: The function has another signature, or the application is open or has `transactions=`.
        """
        self._require_closed()
        if self._transactions is not None:
            raise ConfigurationError(
                "on_connect needs reliamq's own transactions; set up connections in the library that opens them, "
                "such as with Django's connection_created signal"
            )

        self._connect_hooks.setdefault(connection_class_of_hook(function), []).append(function)
        return function

    # --- sagas -----------------------------------------------------------------------------------------------------

    def include_saga(self, saga: Saga[Any]) -> None:
        """Add a saga, and the topics that it consumes. Call this after all its functions are defined.

        Its handlers form the consumer group `saga.NAME`. It sends messages and timeouts through the outbox, so a relay
        must be running.

        Raises:
            ConfigurationError: The saga has no `start` function or is already included, its name is taken, or the
                application is open or has `transactions=`.
        """
        self._require_closed()
        self._sagas.add(saga, self._handler_factory, self.include)

    @cached_property
    def _sagas(self) -> SagaExtension:
        from reliamq.app.saga_extension import SagaExtension

        databases = partial(databases_of, self)
        extension = SagaExtension(self._registry, databases, lambda: self._sessions, self._saga_transaction())
        self._add_extension(extension)
        return extension

    def _saga_transaction(self) -> CurrentTransaction | None:
        """Return how a saga reaches the transaction of its handler, or None if the handler gets a session."""
        if self._transactions is not None:
            raise ConfigurationError("a saga needs reliamq's own transactions or Django's; remove transactions=")
        return None

    # --- environment -----------------------------------------------------------------------------------------------

    @cached_property  # not a property, because programs assign and patch it
    def settings(self) -> Settings:
        """The settings. Unless they were passed in, they are read on first use, which is normally at startup.

        Raises:
            ConfigurationError: A setting is invalid.
        """
        return self._environment.settings

    @property
    def backend(self) -> Backend:
        """The backend of the configured broker. It is created on first use, without connecting.

        Raises:
            ConfigurationError: No broker is configured. See also `reliamq.backends.open_backend`.
        """
        return self._environment.backend_for(self.settings, self._registry.topics, self.specs)

    @contextmanager
    def running_in(self, surroundings: Environment) -> Iterator[None]:
        """Use other settings, another broker and another clock in the block, as `reliamq.testing.run` does.

        Raises:
            ConfigurationError: The application is open.
        """
        self._require_closed()
        previous = self._environment
        assigned_settings = vars(self).get("settings")

        try:
            self._use_environment(surroundings)
            yield
        finally:
            self._use_environment(previous)
            if assigned_settings is not None:
                self.settings = assigned_settings

    def _use_environment(self, environment: Environment) -> None:
        self._environment = environment
        vars(self).pop("settings", None)
        for topic in self.topics.values():
            self._bind(topic)

    def _bind(self, topic: Topic[Any]) -> None:
        binding = TopicBinding(
            lambda: self.settings,
            self._environment.clock,
            has_tenants=self.tenants is not None,
            get_backend=lambda: brokers_of(self.backend).backend_for(topic.name),
            is_relay_only=lambda: self._is_relay_only,
        )
        topic.bind(self._publish, binding)

    # --- lifecycle -------------------------------------------------------------------------------------------------

    @property
    def is_open(self) -> bool:
        """True inside `async with app`, where the application can publish."""
        return self._publisher is not None

    async def __aenter__(self) -> Self:
        """Connect, declare the topics, audit the broker, create missing tables and open the publisher.

        This waits up to `start_deadline` for a networked broker that is unavailable or catching up after a restart.
        With the setting `brokers`, the application opens without an unavailable broker, and connects to it later.
        If the call is cancelled, everything is closed again.

        Raises:
            DurabilityError: The broker is less durable than required (S3).
            BrokerUnavailable: The broker stayed unavailable.
            OSError: The database is unreachable. This, or a SQLAlchemy error, is raised without waiting.
            ConfigurationError: A setting is invalid, or the application is already open.
        """
        self._require_closed()
        self._create_guards(self._registry.all_handlers(), databases_of(self)).check()
        self._history.check_settings()

        self._stack = AsyncExitStack()  # prevents a concurrent open
        try:
            self._stack = await self._open()
        except BaseException:
            self._mark_closed()
            raise
        return self

    async def _open(self) -> AsyncExitStack:
        """Open everything that the application needs, and return the stack that closes it."""
        async with AsyncExitStack() as stack:
            if self._lifespan is not None:
                await stack.enter_async_context(call_lifespan(self._lifespan, self))

            # After the lifespan, which may configure logging and the OpenTelemetry SDK
            enable_loggers()
            otel.find_metrics()

            # Not `self.topics`: the Django admin's application lists another one's topics, and must not open them
            own_topics = self._registry.topics
            for topic in list(own_topics.values()):
                await stack.enter_async_context(topic._opened())
            if not self._is_relay_only:
                await self._load_schema_ids()

            self._sessions = await stack.enter_async_context(aclosing(Sessions(databases_of(self))))
            retry = partial(retry_until_available, self.backend, max_wait=self.settings.start_deadline.total_seconds())
            specs = self.specs()
            self._brokers = self._brokers_for_publishing()

            async def audit() -> None:
                await verify_durability(self.backend, specs, self.required_durability)

            with otel.quiet():
                open_publisher = await self._brokers.prepare_publisher(
                    self.settings, audit, self._instrument, deferred=self._is_broker_optional
                )
                async with databases_of(self) as databases:
                    await databases.prepare(self.create_tables)

                    self._locks = await retry(lambda: stack.enter_async_context(self._open_locks()))
                    publisher = await retry(lambda: stack.enter_async_context(open_publisher()))
                    self._deferred = publisher if isinstance(publisher, DeferredPublisher) else None
                    self._publisher = await stack.enter_async_context(
                        publisher_with_uploads(publisher, own_topics, self.settings)
                    )

                    for extension in self._extensions:
                        await extension.opened(self._brokers, databases)

            return stack.pop_all()

    async def _load_schema_ids(self) -> None:
        """Look up the schema ids for publishing. A topic with handlers may lack one, as it may only be consumed."""
        consumed = {name for name, _ in self._registry.handlers}
        for topic in list(self._registry.topics.values()):
            await topic.reader.format.load_ids(self.settings, required=topic.name not in consumed)

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool | None:
        """Wait up to `publisher.close_deadline` for outstanding confirmations (P7), and close everything."""
        if self._stack is None:
            return None

        stack = self._stack
        self._stack = AsyncExitStack()  # prevents reopening until everything is closed
        try:
            return await stack.__aexit__(kind, error, trace)
        except BaseExceptionGroup as group:
            _, other_errors = group.split(lambda member: member is error)
            if other_errors is None:
                return False  # propagate the block's own exception, without the group around it
            raise
        finally:
            self._mark_closed()

    def _require_closed(self) -> None:
        if self._stack is not None:
            raise ConfigurationError("the application is open already")

    def _mark_closed(self) -> None:
        self._stack = None
        self._brokers = None
        self._publisher = None
        self._deferred = None
        self._locks = None
        self._sessions = None

    # --- topics and tables -----------------------------------------------------------------------------------------

    @property
    def required_durability(self) -> Durability:
        """The setting `durability`, or else the broker's default, which is usually replicated or its best (S3)."""
        return required_durability(self.backend, self.settings)

    def specs(self) -> Sequence[TopicSpec]:
        """Return what the broker must have for each topic: its groups, its durability and its limits."""
        self._environment.check_brokers(self.settings, self.topics)  # topics may have been added after the backend
        backend = self.backend
        brokers = brokers_of(backend)

        specs: list[TopicSpec] = []
        for name, topic in self.topics.items():
            durability = required_durability(brokers.backend_for(name), self.settings)
            spec = topic.spec(durability=durability, groups=self._registry.groups_of(name))
            specs += specs_for(backend, topic, spec)
        return specs

    async def declare(self) -> Sequence[Finding]:
        """Create missing topics and groups on the broker (S1), and report existing ones that differ."""
        async with self.backend.storage() as storage:
            return await storage.declare(self.specs())

    async def audit(self) -> Sequence[Finding]:
        """Report the broker's live settings that are unsafe, without changing anything (S2)."""
        async with self.backend.storage() as storage:
            return await storage.audit(self.specs())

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
        if topic is not None and topic._decrypting is not None:
            topic._decrypting.check_encrypted(message)

        return await self._publish_stored(message, deadline=deadline)

    async def _publish_stored(self, message: Message, *, deadline: timedelta = DEFAULT_DEADLINE) -> Confirmation:
        """Publish a message as it is. A dead letter or a sent row may be from before its topic was encrypted."""
        # The trace goes into a copy, because the caller may publish the message again
        return await self._publish(message if otel.spans is None else replace(message), deadline=deadline)

    def _publish(self, message: Message, *, deadline: timedelta) -> Awaitable[Confirmation]:
        # Not async, because topics call this for every message, and an extra coroutine has a measurable cost
        if deadline is not DEFAULT_DEADLINE:
            check_time(f"topic '{message.topic}': deadline", deadline)
        if self._publisher is None:
            raise ConfigurationError("the application is not open; publish inside 'async with app:'")
        if (spans := otel.spans) is None:
            return self._publisher.publish(message, deadline=deadline)

        topic = self._registry.topics.get(message.topic)
        brokers = self._brokers or brokers_of(self.backend)
        system = brokers.backend_for(message.topic).name

        max_bytes = 0 if topic is None else topic.max_message_bytes + topic._offloaded_bytes(message)
        span = spans.begin("send", message, system, max_bytes)
        sending = self._publisher.publish(message, deadline=deadline)
        return sending if span is None else spans.end_after(span, sending)

    def _brokers_for_publishing(self) -> Brokers:
        return brokers_of(with_external_topics(self.backend, self.topics.values()))

    def _instrument(self, publisher: Publisher, system: str) -> Publisher:
        return observe_publisher(publisher, system, listeners_of(self._extensions))

    # --- the outbox ------------------------------------------------------------------------------------------------

    @overload
    def transaction(self, *, tenant: str | None = None) -> AbstractAsyncContextManager[AsyncSession]: ...
    @overload
    def transaction(self, connection: type[C], *, tenant: str | None = None) -> AbstractAsyncContextManager[C]: ...
    def transaction(
        self, connection: type | None = None, *, tenant: str | None = None
    ) -> AbstractAsyncContextManager[Any]:
        """Open a session on the application's database, and commit it if the block ends without an exception.

        Messages that `outbox.add` adds to the session are part of the commit (O1). On cancellation, the transaction is
        rolled back unless its commit has begun. SQLAlchemy's errors are not translated.

        Args:
            connection: `asyncpg.Connection` or `psycopg.AsyncConnection`, to get such a connection instead of a
                session. Add messages with `outbox.insert_async`. Errors are then those of the driver.
            tenant: The tenant whose database to use.

        Raises:
            ConfigurationError: No database is configured, the application is closed, or `connection` is given and the
                database is not PostgreSQL.
            TransactionRequired: A statement failed and the block continued, or the block tried to end the transaction
                of a native connection.
        """
        warn_if_transactional(SECOND_TRANSACTION)
        if connection is None:
            return sessions_of(self).transaction(tenant)

        connection_class = require_connection_name("transaction: connection", connection, ASYNC_CONNECTIONS)
        return sessions_of(self).native_transaction(connection_class, tenant)

    def outbox_store(self, *, tenant: str | None = None) -> AbstractAsyncContextManager[OutboxStore]:
        """Open the outbox, to inspect, resend or remove its rows.

        Args:
            tenant: The tenant whose outbox to open.
        """
        return _open_outbox(databases_of(self), tenant)

    async def run_relay(self, stop: anyio.Event, *, store: OutboxClaims | None = None) -> None:
        """Send the messages in the outbox, or in the outboxes of all tenants, until `stop` is set (O1–O8).

        Args:
            stop: Ends the relay.
            store: Replaces the configured outbox. It is rejected with tenants, because its messages would lack their
                tenant names.
        """
        need(store is None or self.tenants is None, "run_relay: store", "None if there are tenants", store)

        if self._deferred is not None and not self._deferred.is_connected:
            async with self._health.running(
                [ComponentHealth("the relay", problem="it is waiting for the broker")], stop
            ):
                if not await self._deferred.wait_until_connected(stop):
                    return

        def open_outbox() -> AbstractAsyncContextManager[OutboxClaims]:
            return self.outbox_store() if store is None else nullcontext(store)

        brokers = self._brokers_for_publishing()
        async with databases_of(self) as databases, AsyncExitStack() as stack:
            with otel.quiet():
                for extension in self._extensions:
                    await stack.enter_async_context(extension.relaying(databases))

            await run_relays(
                databases.relays(open_outbox),
                self._registry,
                brokers,
                self.settings,
                self._instrument,
                self._health,
                stop,
            )

    # --- locks -----------------------------------------------------------------------------------------------------

    def lock(
        self, name: str, *, lease: timedelta = DEFAULT_LOCK_LEASE, wait: timedelta = DEFAULT_LOCK_LEASE
    ) -> AbstractAsyncContextManager[FencingToken]:
        """Hold a distributed lock during the block: `async with app.lock("nightly") as token` (I4).

        Pass the fencing token to the system that the lock protects, so that it can reject older tokens.

        Args:
            name: The name of the lock.
            lease: How long the lock stays held after its process has crashed. It is renewed while the block runs.
            wait: How long to wait while another process holds the lock.

        Raises:
            TimeoutError: The lock did not become free within `wait`.
            LeaseLost: The lease could not be renewed in time, so the block was cancelled.
            ConfigurationError: Neither `leases` nor `database` is set, or the application is closed.
        """
        check_lock_arguments(name, lease, wait)
        require_lease_store(self.settings, "a lock")
        if self._locks is None:
            raise ConfigurationError("the application is not open; use locks inside 'async with app:'")

        return self._locks.hold(name, lease=lease, wait=wait)

    def _open_locks(self) -> AbstractAsyncContextManager[DistributedLock | None]:
        connect = partial(open_locks, self.settings)
        if self._is_broker_optional and self.settings.leases is not None:
            return DeferredLocks(self.backend, self.settings, connect).open()
        return connect()

    # --- consuming -------------------------------------------------------------------------------------------------

    async def run_worker(
        self, stop: anyio.Event, *, groups: Collection[str] = (), topics: Collection[str] = ()
    ) -> None:
        """Handle messages until `stop` is set. Running handlers then have `worker.stop_deadline` to finish (C8).

        Cancellation cancels the handlers, but the threads of plain `def` handlers keep running. Their messages are
        redelivered to other workers.

        Args:
            stop: Ends the worker.
            groups: Run only the handlers of these consumer groups. Messages for other groups stay on the broker.
            topics: Run only the handlers of these topics. With `groups`, a handler must match both.

        Raises:
            ConfigurationError: The application has no handlers, or a group or topic selects none.
        """
        if not self._registry.handlers:
            raise ConfigurationError("there is nothing to run: the application has no handlers")

        selection = self._registry.select(groups, topics)
        if self._deferred is not None and not await self._deferred.wait_until_connected(stop):
            return

        registry = self._environment.registry_for_worker(selection)
        databases = databases_of(self)
        worker = Worker(
            settings=self.settings,
            environment=self._environment,
            backend=self.backend,
            databases=databases,
            registry=registry,
            guards=self._create_guards(registry.all_handlers(), databases),
            extensions=self._extensions,
            stop=stop,
        )
        await worker.run(self._health)

    def _create_guards(self, handlers: Sequence[Handler], databases: Databases) -> Guards:
        return Guards(self.settings, handlers, databases, self._lease_store, self._transactions)

    @asynccontextmanager
    async def dead_letters(self) -> AsyncIterator[DeadLetterDesk]:
        """Open the dead-letter queue, to list, replay or drop messages. Replaying needs an open application."""
        async with self.backend.dead_letters() as dead_letters, self._recording_removals() as before_removal:
            yield DeadLetterDesk(dead_letters, self._publish_stored, before_removal, self._recipients)

    def _recipients(self) -> Recipients:
        return Recipients(self.backend, self.topics, self.specs(), self.handlers)

    def _recording_removals(self) -> AbstractAsyncContextManager[BeforeRemoval]:
        return self._history.recording_removals()

    # --- history ---------------------------------------------------------------------------------------------------

    async def history(self, query: str, *, tenant: str | None = None, limit: int = 100) -> History:
        """Find messages, with their state in each consumer group and the chains that they belong to.

        This searches the application's database, those in the setting `services`, and the dead letters. Sent messages
        are found while `outbox.keep` retains them. It is read-only, and the application need not be open. If a broker,
        a tenant or another service cannot be read, `History.notes` says so.

        Args:
            query: A message id, a key or a correlation id. It must match exactly.
            tenant: Leave out the messages of other tenants. By default, all tenants are searched.
            limit: The maximum number of messages, up to 1,000. The newest matches and their chains are kept.

        Raises:
            ConfigurationError: An argument is invalid, or the tenant is unknown.
            OSError: The application's database is unreachable. This may also be a SQLAlchemy error.
        """
        from reliamq.history.lookup import look_up  # it loads SQLAlchemy

        return await look_up(history_context(self), query, tenant=tenant, limit=limit)

    async def reconcile(
        self,
        *,
        since: datetime | timedelta = timedelta(days=1),
        until: datetime | timedelta | None = None,
        tenant: str | None = None,
        repair: bool = False,
    ) -> Reconciliation:
        """Account for every message that the outbox has sent in a time range, in each consumer group.

        This needs the setting `outbox.keep`. The application need not be open. If a broker, a tenant's database or
        another service's database cannot be read, the result says so, and no message counts as missing because of it.

        Args:
            since: The start of the range, as a time or as a duration before now.
            until: The end of the range, in the same form. By default, it is now.
            tenant: Check only this tenant's outbox. By default, those of all tenants are checked.
            repair: Republish each missing message, with its original id, to only the groups that miss it. A closed
                application is opened for that. After an error or a cancellation, it is safe to repair again.

        Raises:
            ConfigurationError: An argument is invalid, or sent rows are not kept.
            OSError: The database is unreachable. This may also be a SQLAlchemy error.
        """
        from reliamq.history.reconciliation import reconcile  # it loads SQLAlchemy

        return await reconcile(history_context(self), since=since, until=until, tenant=tenant, repair=repair)

    # --- pausing ---------------------------------------------------------------------------------------------------

    async def pause(self, group: str, *, by: str) -> None:
        """Pause a group on all its topics until `resume`. The application need not be open.

        Workers notice within about a second. Running handlers finish, and other messages wait without using an attempt.
        If the group is already paused, nothing changes.

        Args:
            group: The name of the group.
            by: Who is pausing it, for the log and for `paused`.

        Raises:
            ConfigurationError: The group is unknown, or the database or its tables are missing.
            NotPermitted: The database user lacks a permission.
            StoreUnavailable: The database failed. As after a cancellation, the group may or may not be paused.
        """
        await self._pauses().pause(group, by)

    async def resume(self, group: str, *, by: str) -> None:
        """Resume a group if it is paused. Arguments, errors and cancellation are as for `pause`."""
        await self._pauses().resume(group, by)

    async def paused(self) -> Mapping[str, Paused]:
        """Return the paused groups by name. Without a database, there are none. The application need not be open.

        Raises:
            ConfigurationError: The database URL is invalid.
            NotPermitted: The database user lacks a permission.
            StoreUnavailable: The database failed.
        """
        return await self._pauses().read()

    def _pauses(self) -> Pauses:
        return Pauses(self.settings, [group for _, group in self._registry.handlers])

    # --- monitoring ------------------------------------------------------------------------------------------------

    async def status(self) -> Status:
        """Return the consumer lag, the outbox backlog (S4) and the open sagas.

        This is read-only, and the application need not be open. With the setting `brokers`, a broker's error is
        reported in `Status.away` instead of being raised.

        Raises:
            BrokerUnavailable: The broker is unreachable.
            NotPermitted: The broker denied access.
            OSError: The database is unreachable. This may also be a SQLAlchemy error.
        """
        async with status_reader(self) as read_status:
            return await read_status()

    async def reconciliation_status(self) -> ReconciliationStatus | None:
        """Return the latest result of continuous reconciliation, or None if it has never run on this database.

        This only reads a row, and the application need not be open. With tenants, the counts are their sums, and the
        times are those of the tenant that is furthest behind.

        Raises:
            NotPermitted: The database user may not read `reliamq_history_progress`.
            OSError: A database is unreachable. This may also be a SQLAlchemy error.
        """
        async with databases_of(self) as databases:
            if not databases.has_outbox:
                return None

            from reliamq.history.status import read_status  # it loads SQLAlchemy

            return await read_status(databases)

    def health(self) -> Health:
        """Return the liveness and readiness of the worker and the relay in this process. Any thread may call this.

        It does no I/O. After the first call, the worker and the relay also poll the broker, as `watch` does.
        """
        return self._health.health()

    async def watch(self) -> None:
        """Poll the broker and the outbox every ten seconds until cancelled, for the gauges and for `health`.

        The worker and the relay do this automatically when needed. Call it in an open application that runs neither.
        """
        await self._health.watch()

    async def _poll_gauges(self, health: ComponentHealth) -> None:
        databases = partial(databases_of, self)
        sagas = self._registry.sagas.values()
        async with background_tasks(self._history.poll_gauges(self.settings), poll_saga_gauges(sagas, databases)):
            await poll_gauges(brokers_of(self.backend), self.specs(), databases, health)


def databases_of(app: Reliamq) -> Databases:
    """Return a new `Databases` for an application, to use with `async with`. The application need not be open."""
    settings = app.settings
    tenants = None if app.tenants is None else app._environment.tenants or app.tenants

    has_database = tenants is not None or settings.database is not None  # otherwise SQLAlchemy is not loaded
    extensions = app._extensions if has_database else ()
    extra_tables = [table for extension in extensions for table in extension.tables(settings.tables)]
    return create_databases(settings, tenants, extra_tables, app._connect_hooks)


def history_context(app: Reliamq) -> HistoryContext:
    """Return what message history and reconciliation need from an application. It need not be open."""
    return HistoryContext(
        settings=app.settings,
        backend=app.backend,
        brokers=brokers_of(app.backend),
        specs=app.specs(),
        topics=app.topics,
        handlers=app.handlers,
        has_tenants=app.tenants is not None,
        databases=partial(databases_of, app),
        opened=lambda: nullcontext() if app.is_open else app,
        publish=app._publish_stored,
    )


def status_reader(app: Reliamq) -> AbstractAsyncContextManager[Callable[[], Awaitable[Status]]]:
    """Open a function that returns the status of an application, over connections that stay open between calls."""
    sagas = app._registry.sagas.values()
    return open_status_reader(brokers_of(app.backend), app.specs(), app.settings, databases_of(app), sagas)


def sessions_of(app: Reliamq) -> Sessions:
    """Return the sessions of an application. Raises ConfigurationError if it is closed."""
    if app._sessions is None:
        raise ConfigurationError("the application is not open; begin transactions inside 'async with app:'")
    return app._sessions


@contextmanager
def broker_optional(app: Reliamq) -> Iterator[None]:
    """Let `async with app` succeed in the block while the broker is down, if the application has an outbox."""
    app._is_broker_optional = databases_of(app).has_outbox
    try:
        yield
    finally:
        app._is_broker_optional = False


@asynccontextmanager
async def _open_outbox(databases: Databases, tenant: str | None) -> AsyncIterator[OutboxStore]:
    async with databases:
        yield await databases.open_outbox(tenant)
