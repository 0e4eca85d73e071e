"""The application object: users declare topics and handlers on it, and open it to publish and to handle messages.

`async with app` connects to the broker, declares the topics, audits the broker and opens the publisher.  A broker
without the required durability is refused before it gets a message (S3).  Leaving the block closes everything again.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import (
    AbstractAsyncContextManager,
    AsyncExitStack,
    aclosing,
    asynccontextmanager,
    contextmanager,
    nullcontext,
)
from dataclasses import replace
from datetime import timedelta
from functools import cached_property, partial
from types import TracebackType
from typing import TYPE_CHECKING, Any, Self

import anyio

from reliamq.app.declarations import Declarations
from reliamq.app.deferred import DeferredLocks, DeferredPublisher
from reliamq.app.environment import Environment
from reliamq.app.guards import OwnStores, check_effects
from reliamq.app.lifespan import check_lifespan, lifespan_of
from reliamq.app.relay import Relaying, open_publisher
from reliamq.app.transactions import Sessions, sessions_of
from reliamq.app.worker import Worker
from reliamq.brokers import Brokers, backend_of
from reliamq.brokers.availability import retry_until_available
from reliamq.brokers.durability import required_on, verify_durability
from reliamq.brokers.external import joining, specs_on
from reliamq.brokers.publishing import Publishers, open_publishers
from reliamq.consuming import DeadLetterDesk
from reliamq.monitoring.gauges import poll_gauges
from reliamq.monitoring.health import HealthMonitor
from reliamq.monitoring.status import Status, asking_all
from reliamq.publishing import ConfirmingPublisher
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
    TopicSpec,
)
from reliamq.spi.arguments import check_time, need
from reliamq.stores.database import create_tables, open_outbox
from reliamq.stores.leases import check_place, open_locks
from reliamq.stores.locks import DEFAULT_LEASE, check_lock
from reliamq.stores.pauses import Paused, Pauses
from reliamq.telemetry import otel
from reliamq.telemetry.health import Health, Pulse
from reliamq.telemetry.logs import enable_loggers
from reliamq.tenancy.listing import Tenants, check_tenants
from reliamq.topics import DEFAULT_DEADLINE, Topic
from reliamq.topics.binding import TopicBinding

if TYPE_CHECKING:  # an application without a database starts faster without SQLAlchemy
    from sqlalchemy.ext.asyncio import AsyncSession

__all__ = ["Reliamq"]

AnyPublisher = ConfirmingPublisher | Publishers | DeferredPublisher


class Reliamq(Declarations):
    """An application: it connects topics and handlers with a broker and a database.

    settings: if None, they are read from the environment and from files when the application starts.
    backend: used for every topic instead of the brokers in the settings, for example in a test.
    lease_store: keeps the leases of `effects="lease"`; None: the server in `settings.leases`, or the database does.
    transactions: opens the guard for `effects="transaction"`, for a library other than SQLAlchemy, such as Django.
        Handlers then get no session, and the guard removes old processed ids itself.
    lifespan: a function that takes the application and returns an async context manager.  It is entered before
        everything else opens, and left after everything else is closed.
    tenants: a function, async or not, that returns each `Tenant`.  It is called every few seconds, and when a
        message names an unknown tenant.  Commands call it without the lifespan.
    Raises ConfigurationError that names the wrong argument or setting.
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
        wanted = "Settings, such as Settings(broker='embedded:///app.db')"
        need(settings is None or isinstance(settings, Settings), "Reliamq: settings", wanted, settings)
        check_lifespan(lifespan)
        check_tenants(tenants, has_own_transactions=transactions is not None)
        super().__init__(OwnStores(lease_store, transactions, tenants))
        self._surroundings, self._lifespan, self.tenants = Environment(settings, backend), lifespan, tenants
        self._vitals = HealthMonitor(
            lambda pulse: poll_gauges(self.backend, self.specs(), self.settings, tenants, pulse)
        )
        self._publisher: AnyPublisher | None = None
        self._is_broker_optional = False
        self._locks: DistributedLock | None = None
        self._sessions: Sessions | None = None
        self._stack: AsyncExitStack | None = None

    def __repr__(self) -> str:
        return f"<Reliamq on {self._surroundings} with topics {', '.join(self.topics) or '(none)'}>"

    # --- where it runs ---------------------------------------------------------------------------------------------

    @cached_property  # no property, because programs assign and patch it
    def settings(self) -> Settings:
        """The settings.  Unless they were given, they are read at the first use, which is the start as a rule.

        Raises ConfigurationError that names the wrong setting.
        """
        return self._surroundings.settings

    @property
    def backend(self) -> Backend:
        """The backend for the configured broker.  It is made at the first use, and does not connect to the broker yet.

        Raises ConfigurationError if no broker is configured, and what `reliamq.backends.open_backend` raises.
        """
        return self._surroundings.backend_for(self.settings, self._registry.topics, self.specs)

    @contextmanager
    def running_in(self, surroundings: Environment) -> Iterator[None]:
        """Use other settings, another broker and another clock in the block, as `reliamq.testing.run` does.

        Raises ConfigurationError if the application is open.
        """
        self._need_closed()
        usual, assigned = self._surroundings, vars(self).get("settings")
        try:
            self._move_to(surroundings)
            yield
        finally:
            self._move_to(usual)
            if assigned is not None:
                self.settings = assigned

    def _move_to(self, surroundings: Environment) -> None:
        self._surroundings = surroundings
        vars(self).pop("settings", None)
        for topic in self.topics.values():
            self._bind(topic)

    def _bind(self, topic: Topic[Any]) -> None:
        home = TopicBinding(
            lambda: self.settings,
            self._surroundings.clock,
            has_tenants=self.tenants is not None,
            get_backend=lambda: backend_of(self.backend, topic.name),
        )
        topic.bind(self._hand_over, home)

    # --- life ------------------------------------------------------------------------------------------------------

    @property
    def is_open(self) -> bool:
        """True if the application is inside `async with app`, and can publish."""
        return self._publisher is not None

    def _need_closed(self) -> None:
        if self._stack is not None:
            raise ConfigurationError("the application is open already")

    async def __aenter__(self) -> Self:
        """Connect, declare the topics, audit the broker, create missing tables in the database and open the publisher.

        Wait up to `start_deadline` for a networked broker that is away, or that catches up after a restart.
        With the setting `brokers`, the application opens without a broker that is away, and uses it when it comes.
        Raises DurabilityError if the broker is less durable than required (S3), BrokerUnavailable if it stays away,
        OSError or an error of SQLAlchemy, without waiting, if the database is away, and ConfigurationError if a setting
        is wrong or the application is open.  Cancelled: everything is closed again.
        """
        self._need_closed()
        check_effects(self.settings, self._registry.all_handlers(), self._stores)
        self._stack = AsyncExitStack()  # nobody else can open it meanwhile
        try:
            self._stack = await self._open()
        except BaseException:
            self._stack = self._publisher = self._locks = self._sessions = None
            raise
        return self

    async def _open(self) -> AsyncExitStack:
        """Open everything that the application needs, and return what closes it again."""
        async with AsyncExitStack() as stack:
            if self._lifespan is not None:
                await stack.enter_async_context(lifespan_of(self._lifespan, self))
            enable_loggers()  # only now, because the lifespan may configure logging
            self._sessions = await stack.enter_async_context(aclosing(Sessions(self.settings, self.tenants)))
            wait = partial(retry_until_available, self.backend, patience=self.settings.start_deadline.total_seconds())
            otel.find_metrics()  # only now, because the lifespan may set up the SDK
            specs, backend = self.specs(), joining(self.backend, self.topics.values())

            async def audit() -> None:
                await verify_durability(self.backend, specs, self.required_durability)

            opening: Callable[[], AbstractAsyncContextManager[AnyPublisher]]
            with otel.quiet():
                if isinstance(backend, Brokers):  # each broker is audited before its own publisher opens
                    opening = partial(open_publishers, backend, self.settings)
                elif self._is_broker_optional:
                    opening = DeferredPublisher(backend, self.settings, audit).open
                else:
                    await wait(audit)
                    opening = partial(open_publisher, backend, self.settings.publisher)
                await self._prepare_tables()
                self._locks = await wait(lambda: stack.enter_async_context(self._open_locks()))
                self._publisher = await wait(lambda: stack.enter_async_context(opening()))
            return stack.pop_all()

    def _open_locks(self) -> AbstractAsyncContextManager[DistributedLock | None]:
        if self._is_broker_optional and self.settings.leases is not None:
            return DeferredLocks(self.backend, self.settings).open()
        return open_locks(self.settings)

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool | None:
        """Wait for missing confirmations, at most for `publisher.close_deadline` (P7), and close everything."""
        if self._stack is None:
            return None
        stack, self._stack = self._stack, AsyncExitStack()  # nobody can open it again before it is closed
        try:
            return await stack.__aexit__(kind, error, trace)
        except BaseExceptionGroup as group:
            if group.split(lambda one: one is error)[1] is None:  # the group holds nothing else
                return False  # the exception of the block goes on as it was, without the group around it
            raise
        finally:
            self._stack = self._publisher = self._locks = self._sessions = None

    async def _prepare_tables(self) -> None:
        if self.tenants is not None:
            from reliamq.tenancy.tables import prepare_tenants

            await prepare_tenants(self.tenants, self.settings)
        elif self.settings.database is not None:
            await self.create_tables()

    # --- the broker ------------------------------------------------------------------------------------------------

    @property
    def required_durability(self) -> Durability:
        """The setting `durability`.  If it is None: the broker's default, as a rule replicated or its best (S3)."""
        return required_on(self.backend, self.settings)

    def specs(self) -> Sequence[TopicSpec]:
        """Return what the broker must have for each topic: its groups, its durability and its limits."""
        self._surroundings.check_brokers(self.settings, self.topics)  # topics may be younger than the backend
        backend, specs = self.backend, list[TopicSpec]()
        for name, topic in self.topics.items():
            durability = required_on(backend_of(backend, name), self.settings)
            specs += specs_on(backend, topic, topic.spec(durability=durability, groups=self._registry.groups_of(name)))
        return specs

    async def declare(self) -> Sequence[Finding]:
        """Create missing topics and groups on the broker (S1).  Return which existing ones are not as declared."""
        async with self.backend.storage() as storage:
            return await storage.declare(self.specs())

    async def audit(self) -> Sequence[Finding]:
        """Return which live settings of the broker are unsafe, and change nothing (S2)."""
        async with self.backend.storage() as storage:
            return await storage.audit(self.specs())

    async def create_tables(self, *, tenant: str | None = None) -> None:
        """Create missing tables for the outbox, processed ids, leases and locks.  Existing tables are not changed.

        tenant: only for the tenant with this name; None: for all, and StoreUnavailable names those that failed.
        Raises ConfigurationError if an existing table lacks a column or an index, or if no database is configured.
        """
        await create_tables(self.settings, self.tenants, tenant)

    # --- publishing ------------------------------------------------------------------------------------------------

    async def publish(self, message: Message, *, deadline: timedelta = DEFAULT_DEADLINE) -> Confirmation:
        """Publish a message that `Topic.message` made.  `Topic.publish` explains deadline and errors."""
        # A copy gets the trace, because the caller may publish the message again
        return await self._hand_over(message if otel.spans is None else replace(message), deadline=deadline)

    def _hand_over(self, message: Message, *, deadline: timedelta) -> Awaitable[Confirmation]:
        # Not async, because topics call it for every message, and a coroutine that only waits for another costs time.
        if deadline is not DEFAULT_DEADLINE:
            check_time(f"topic '{message.topic}': deadline", deadline)
        if self._publisher is None:
            raise ConfigurationError("the application is not open; publish inside 'async with app:'")
        if (spans := otel.spans) is None:
            return self._publisher.publish(message, deadline=deadline)
        topic = self._registry.topics.get(message.topic)
        system = backend_of(self.backend, message.topic).name
        span = spans.begin("send", message, system, 0 if topic is None else topic.max_message_bytes)
        sending = self._publisher.publish(message, deadline=deadline)
        return sending if span is None else spans.end_after(span, sending)

    def transaction(self, *, tenant: str | None = None) -> AbstractAsyncContextManager[AsyncSession]:
        """Open a session on the application's database, and commit it when the block ends without an exception.

        Messages that `outbox.add` puts into the session are part of the commit (O1).  tenant: whose database it is.
        Raises ConfigurationError without a database or when the application is closed, TransactionRequired if a
        statement has failed and the block went on, and the errors of SQLAlchemy.
        Cancelled: the transaction is rolled back, unless its commit has begun.
        """
        return sessions_of(self).transaction(tenant)

    def outbox_store(self, *, tenant: str | None = None) -> AbstractAsyncContextManager[OutboxStore]:
        """Open the outbox, to look at its rows, send them again or remove them.  tenant: whose outbox it is."""
        return open_outbox(self.settings, self.tenants, tenant)

    async def run_relay(self, stop: anyio.Event, *, store: OutboxClaims | None = None) -> None:
        """Send the messages in the outbox, or in those of all tenants, until `stop` is set (O1–O8).

        store: replaces the configured outbox.  It is refused with tenants, whose names its messages would lack.
        """
        need(store is None or self.tenants is None, "run_relay: store", "None if there are tenants", store)
        if isinstance(self._publisher, DeferredPublisher) and not self._publisher.is_connected:
            async with self._vitals.running([Pulse("the relay", trouble="it is waiting for the broker")], stop):
                if not await self._publisher.wait_until_connected(stop):
                    return

        relaying = Relaying(self.settings, joining(self.backend, self.topics.values()), self._vitals, stop)
        if self.tenants is not None:
            await relaying.of_tenants(self.tenants)
        else:
            await relaying.of_outbox(self.outbox_store() if store is None else nullcontext(store))

    # --- locks -----------------------------------------------------------------------------------------------------

    def lock(
        self, name: str, *, lease: timedelta = DEFAULT_LEASE, wait: timedelta = DEFAULT_LEASE
    ) -> AbstractAsyncContextManager[FencingToken]:
        """Let one process at a time run the block: `async with app.lock("nightly") as token` (I4).

        Give the token to the system that the lock protects, so that it can refuse a process with an older token.
        lease: how long the lock stays held after its process crashed.  It is renewed while the block runs.  If it
            cannot be renewed in time, the block is cancelled and raises LeaseLost.
        wait: how long to wait while another process has the lock; then TimeoutError is raised.
        Raises ConfigurationError without `leases` or a database in the settings, or when the application is closed.
        """
        check_lock(name, lease, wait)
        check_place(self.settings, "a lock")
        if self._locks is None:
            raise ConfigurationError("the application is not open; use locks inside 'async with app:'")
        return self._locks.hold(name, lease=lease, wait=wait)

    # --- handling --------------------------------------------------------------------------------------------------

    async def run_worker(self, stop: anyio.Event) -> None:
        """Handle messages until `stop` is set.  Then running handlers have `worker.stop_deadline` to finish (C8).

        Cancelled: handlers are cancelled, but threads of plain `def` run on.  Their messages go to other workers.
        """
        if not self._registry.handlers:
            raise ConfigurationError("there is nothing to run: the application has no handlers")
        if isinstance(self._publisher, DeferredPublisher) and not await self._publisher.wait_until_connected(stop):
            return

        around, registry = self._surroundings, self._surroundings.changed(self._registry)
        worker = Worker(self.settings, self.backend, registry, self._stores, stop, around.clock, around.hears_pauses)
        await worker.run(self._vitals)

    @asynccontextmanager
    async def dead_letters(self) -> AsyncIterator[DeadLetterDesk]:
        """Open the dead letters, to list, replay or drop them.  Replaying works only while the application is open."""
        async with self.backend.dead_letters() as dead_letters:
            yield DeadLetterDesk(dead_letters, self.publish)

    # --- pausing ---------------------------------------------------------------------------------------------------

    async def pause(self, group: str, *, by: str) -> None:
        """Pause a group on all its topics, until `resume`.  The application need not be open.

        Its workers hear of it within about a second.  Running handlers finish; other messages wait, without an attempt.
        by: who does it, for the log and for `paused`.  If the group is paused already, nothing changes.
        Raises ConfigurationError for an unknown group, and without a database or its tables; NotPermitted; and
        StoreUnavailable.  After StoreUnavailable or a cancellation, the group may be paused or not.
        """
        await self._pauses().pause(group, by)

    async def resume(self, group: str, *, by: str) -> None:
        """Let a group go on, if it is paused.  Arguments, errors and cancellation are those of `pause`."""
        await self._pauses().resume(group, by)

    async def paused(self) -> Mapping[str, Paused]:
        """Return the paused groups of the application by their names; without a database there are none.

        The application need not be open.  Raises NotPermitted, StoreUnavailable, or ConfigurationError for a bad URL.
        """
        return await self._pauses().read()

    def _pauses(self) -> Pauses:
        return Pauses(self.settings, [group for _, group in self._registry.handlers])

    # --- seeing it run ---------------------------------------------------------------------------------------------

    async def status(self) -> Status:
        """Ask the broker and the outbox what waits (S4).  The application need not be open, and nothing is changed.

        Raises BrokerUnavailable, NotPermitted, and OSError or an error of SQLAlchemy if the database does not answer.
        With the setting `brokers`, the error of a broker is not raised, but is in `Status.away`.
        """
        async with asking_all(self.backend, self.specs(), self.settings, self.tenants) as ask:
            return await ask()

    def health(self) -> Health:
        """Return whether the worker and the relay in this process live and are ready.  Any thread may call this.

        It asks nobody and returns at once.  From its first call on, worker and relay also do what `watch` does.
        """
        return self._vitals.health()

    async def watch(self) -> None:
        """Ask the broker and the outbox every ten seconds, for the gauges and for `health`, until cancelled.

        Worker and relay do this by themselves when it is needed.  Call it in an open application that runs neither.
        """
        await self._vitals.watch()
