"""The application object: users declare topics and handlers on it, and open it to publish and to consume.

`Reliamq` inherits its decorators from `Declarations`, publishing from `ApplicationBase`, and opening from `Lifecycle`.
The methods here delegate to the packages that implement them.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    AsyncExitStack,
    asynccontextmanager,
    nullcontext,
)
from datetime import datetime, timedelta
from functools import partial
from typing import TYPE_CHECKING, Any, overload

import anyio

from reliamq.app.base import databases_of, sessions_of
from reliamq.app.connect_hooks import connection_class_of_hook
from reliamq.app.entry_point import Role
from reliamq.app.features import Features
from reliamq.app.infrastructure import Infrastructure
from reliamq.app.lifecycle import Lifecycle
from reliamq.app.lifespan import call_lifespan, check_lifespan
from reliamq.app.recipients import Recipients
from reliamq.app.relay import RelayRunner
from reliamq.app.startup import run_steps
from reliamq.app.worker import Worker
from reliamq.brokers import brokers_of
from reliamq.deployment.state.checks.retired_groups import check_resume
from reliamq.extensions import Extension
from reliamq.handlers.connections import ASYNC_CONNECTIONS, require_connection_name
from reliamq.handlers.sessions import session_base
from reliamq.history import History, Reconciliation, ReconciliationStatus
from reliamq.monitoring import (
    HealthMonitor,
    Status,
    open_status_reader,
    poll_gauges,
)
from reliamq.runtime.unprotected import (
    SECOND_TRANSACTION,
    warn_if_transactional,
)
from reliamq.settings import Settings
from reliamq.spi import (
    Backend,
    ConfigurationError,
    DeadLetterRecord,
    EffectGuard,
    FencingToken,
    IdempotencyStore,
    OutboxClaims,
)
from reliamq.spi.arguments import need
from reliamq.stores import Databases
from reliamq.stores.leases import DEFAULT_LOCK_LEASE, check_lock_arguments, require_lease_store
from reliamq.stores.pauses import Paused, Pauses
from reliamq.stores.relay_store import WithoutCleaning
from reliamq.telemetry.health import ComponentHealth, Health
from reliamq.tenancy import Tenants, check_tenants
lazy from reliamq.consuming import DeadLetterDesk

if TYPE_CHECKING:  # an application without a database starts faster without SQLAlchemy
    from sqlalchemy.ext.asyncio import AsyncSession, async_scoped_session, async_sessionmaker
    from sqlalchemy.orm import scoped_session, sessionmaker

    from reliamq.history.extension import HistoryExtension
    from reliamq.outbox import SqlOutboxStore
    from reliamq.sagas import Saga
    from reliamq.sagas.runner import CurrentTransaction

__all__ = ["Reliamq", "status_reader"]


class Reliamq(Lifecycle):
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

        super().__init__(
            Infrastructure(settings, backend),
            lease_store=lease_store,
            transactions=transactions,
            lifespan=nullcontext if lifespan is None else partial(call_lifespan, lifespan, self),
            tenants=tenants,
            opened=self._opened,
        )
        self._health = HealthMonitor(self._poll_gauges, self._maintenance.problems)
        self._web_lifespans: list[Any] = []
        self._is_attached = False
        self._serves_requests = False
        self._running_workers = 0

    def __repr__(self) -> str:
        return f"<Reliamq on {self._infrastructure} with topics {', '.join(self.topics) or '(none)'}>"

    def _add_extension(self, extension: Extension) -> None:
        """Add an extension while the application is closed. See `reliamq.extensions`."""
        self._require_closed()
        self._features.add(extension)

    def on_connect[HookT: Callable[[Any], object]](self, function: HookT) -> HookT:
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

    def use_sessions(
        self,
        sessions: sessionmaker[Any] | async_sessionmaker[Any] | scoped_session[Any] | async_scoped_session[Any],
        *,
        commit_as_savepoint: bool = False,
        context: Callable[[], AbstractContextManager[object]] | None = None,
    ) -> None:
        """Create the sessions of handlers, sagas, `transaction` and the web integrations with your own sessionmaker.

        Its class, options, listeners and engine then apply. The setting `database` must name the same database. An
        application can have one synchronous and one async sessionmaker, and a later call replaces that of its kind.

        Args:
            sessions: A sessionmaker, or a scoped session such as Flask-SQLAlchemy's `db.session`, which then stands
                for the session of the current handler.
            commit_as_savepoint: Make `session.commit()` release a savepoint, and `session.rollback()` return to the
                latest such commit. reliamq still commits once, at the end. Sessions that you open are not affected.
            context: Returns a context manager that surrounds each call of a handler, such as `flask_app.app_context`.

        Raises:
            ConfigurationError: An argument is invalid, or the application has `transactions=`, as in Django.
        """
        from reliamq.database.sessions.factory import SessionFactory

        if self._transactions is not None:
            raise ConfigurationError("use_sessions needs reliamq's own transactions, not Django's or transactions=")
        if self._running_workers:
            raise ConfigurationError("use_sessions must be called before the worker starts")

        factory = SessionFactory(sessions, commit_as_savepoint=commit_as_savepoint, context=context)
        self._session_factories[factory.is_async] = factory
        if self._has_read_settings:
            self._register_connector(self.settings)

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
        self._features.include_saga(saga, self._saga_transaction())

    def _saga_transaction(self) -> CurrentTransaction | None:
        """Return how a saga reaches the transaction of its handler, or None if the handler gets a session."""
        if self._transactions is not None:
            raise ConfigurationError("a saga needs reliamq's own transactions or Django's; remove transactions=")
        return None

    def _create_test_database(self) -> Any:
        """Return the `OwnDatabase` of the synchronous test harness, or None if the test has to name its database."""
        return None

    # --- the outbox ------------------------------------------------------------------------------------------------

    @overload
    def transaction(self, *, tenant: str | None = None) -> AbstractAsyncContextManager[AsyncSession]: ...
    @overload
    def transaction[C](self, connection: type[C], *, tenant: str | None = None) -> AbstractAsyncContextManager[C]: ...
    def transaction(
        self, connection: type | None = None, *, tenant: str | None = None
    ) -> AbstractAsyncContextManager[Any]:
        """Open a session on the application's database, and commit it if the block ends without an exception.

        Messages that `outbox.add` adds to the session are part of the commit (O1). On cancellation, the transaction is
        rolled back unless its commit has begun. SQLAlchemy's errors are not translated.

        Args:
            connection: A subclass of `AsyncSession`, to get a session of that type. Or `asyncpg.Connection` or
                `psycopg.AsyncConnection`, to get such a connection, with the driver's errors and `outbox.insert_async`.
            tenant: The tenant whose database to use.

        Raises:
            ConfigurationError: No database is configured, the application is closed, or `connection` is native and the
                database is not PostgreSQL.
            TransactionRequired: A statement failed and the block continued, or the block tried to end the transaction
                of a native connection.
        """
        warn_if_transactional(SECOND_TRANSACTION)
        if connection is None or session_base(connection) is not None:
            return sessions_of(self).transaction(tenant, connection)

        connection_class = require_connection_name("transaction: connection", connection, ASYNC_CONNECTIONS)
        return sessions_of(self).native_transaction(connection_class, tenant)

    def outbox_store(self, *, tenant: str | None = None) -> AbstractAsyncContextManager[SqlOutboxStore]:
        """Open the outbox, to inspect, resend or remove its rows.

        Args:
            tenant: The tenant whose outbox to open.
        """
        return _open_outbox(databases_of(self), self._features, tenant, is_checked=self.is_open and tenant is None)

    async def run_relay(self, stop: anyio.Event, *, store: OutboxClaims | None = None) -> None:
        """Send the messages in the outbox, or in the outboxes of all tenants, until `stop` is set (O1–O8).

        In a closed application, this makes the checks of `async with app` first, and waits for unavailable servers.

        Args:
            stop: Ends the relay.
            store: Replaces the configured outbox. It is rejected with tenants, because its messages would lack their
                tenant names. Its own `clean` decides when its sent rows expire.
        """
        need(store is None or self.tenants is None, "run_relay: store", "None if there are tenants", store)

        if self._defers_to_harness:
            await stop.wait()
            return

        @asynccontextmanager
        async def open_outbox() -> AsyncIterator[OutboxClaims]:
            if store is not None:
                yield store
                return

            async with self.outbox_store() as configured:
                yield WithoutCleaning(configured)

        relay = RelayRunner(self, stop, self._outer_entry, open_outbox)
        async with relay.stack:
            if await run_steps(relay):
                await relay.run(may_stand_by=self._may_stand_by and store is None)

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
        self._open_on_demand()
        require_lease_store(self.settings, "a lock")
        if self._locks is None:
            raise ConfigurationError("the application is not open; use locks inside 'async with app:'")

        return self._locks.hold(name, lease=lease, wait=wait)

    # --- consuming -------------------------------------------------------------------------------------------------

    async def run_worker(
        self, stop: anyio.Event, *, groups: Collection[str] = (), topics: Collection[str] = ()
    ) -> None:
        """Handle messages until `stop` is set. Running handlers then have `worker.stop_deadline` to finish (C8).

        Cancellation cancels the handlers, but the threads of plain `def` handlers keep running. Their messages are
        redelivered to other workers.

        In a closed application, this makes the checks of `async with app` first, and waits for unavailable servers.

        Args:
            stop: Ends the worker.
            groups: Run only the handlers of these consumer groups. Messages for other groups stay on the broker.
            topics: Run only the handlers of these topics. With `groups`, a handler must match both.

        Raises:
            ConfigurationError: The application has no handlers, or a group or topic selects none.
        """
        if not self._registry.handlers:
            raise ConfigurationError("there is nothing to run: the application has no handlers")

        worker = Worker(self, stop, self._outer_entry, groups, topics)
        if self._defers_to_harness:
            await stop.wait()
            return

        self._running_workers += 1
        try:
            async with worker.stack:
                if await run_steps(worker):
                    await worker.consume()
        finally:
            self._running_workers -= 1

    @asynccontextmanager
    async def dead_letters(self) -> AsyncIterator[DeadLetterDesk]:
        """Open the dead-letter queue, to list, replay or drop messages. Replaying needs an open application."""
        await self._prepare(Role.QUERY)
        history = self._dead_letter_history()
        async with self.backend.dead_letters() as dead_letters, history.recording_removals() as record_removal:
            is_checked = False

            async def before_removal(records: Sequence[DeadLetterRecord], *, is_replayed: bool) -> None:
                nonlocal is_checked
                if not is_checked and not is_replayed:  # the publisher of a replay has checked its broker
                    await self._prepare(Role.CHANGE)
                    is_checked = True
                await record_removal(records, is_replayed=is_replayed)

            yield DeadLetterDesk(
                dead_letters,
                self._publish_stored,
                before_removal,
                self._recipients,
                history.find_repeats,
                history.suppress_copies,
            )

    def _recipients(self) -> Recipients:
        return Recipients(self.backend, self.topics, self.specs(), self.handlers)

    def _dead_letter_history(self) -> HistoryExtension:
        """Return the history that checks and records the replays and drops of dead letters."""
        return self._features.history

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
        await self._prepare(Role.QUERY)
        return await self._features.history.look_up(query, tenant=tenant, limit=limit)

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
        await self._prepare(Role.QUERY)
        return await self._features.history.reconcile(since=since, until=until, tenant=tenant, repair=repair)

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
        """Resume a group if it is paused. Arguments, errors and cancellation are as for `pause`.

        A group that was renamed or removed is refused with a `ConfigurationError` that says how to bring it back.
        """
        await self._pauses().resume(group, by, partial(check_resume, self._features.context))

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
        return await self._features.history.reconciliation_status()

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
        extensions = self._features.extensions
        gauges = [gauge for extension in extensions for gauge in extension.gauges(self.settings)]
        checks = self._features.checks

        async with AsyncExitStack() as stack:
            for extension in extensions:
                await stack.enter_async_context(extension.watching())

            brokers = brokers_of(self.backend)
            await poll_gauges(brokers, self.specs(), databases_of(self), self._maintenance, health, gauges, checks)


@asynccontextmanager
async def status_reader(app: Reliamq) -> AsyncIterator[Callable[[], Awaitable[Status]]]:
    """Open a function that returns the status of an application, over connections that stay open between calls."""
    await app._prepare(Role.QUERY)

    hooks = [extension.status for extension in app._features.extensions]
    brokers = brokers_of(app.backend)
    async with open_status_reader(brokers, app.specs(), databases_of(app), app._features.checks, hooks) as read:
        yield read


@asynccontextmanager
async def _open_outbox(
    databases: Databases, features: Features, tenant: str | None, *, is_checked: bool
) -> AsyncIterator[SqlOutboxStore]:
    async with databases:
        store = await databases.open_outbox(tenant)
        if not is_checked:
            await features.environment.verifier.check_outbox(databases, tenant)

        store._replay_selectively = partial(features.history.replay_selectively, tenant)
        yield store
