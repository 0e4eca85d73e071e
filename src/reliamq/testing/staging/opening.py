"""Sets up and tears down the test harness."""

from __future__ import annotations

import os
import time
import uuid
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack, aclosing, asynccontextmanager, suppress
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from tempfile import TemporaryDirectory
from typing import Any, TypedDict, Unpack

import pytest
from sqlalchemy import MetaData
from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.app import Internals, Reliamq, databases_of
from reliamq.backends import open_backend
from reliamq.settings import ObjectStoreSettings, OutboxSettings, ReconcileSettings, Settings
from reliamq.spi import Durability, Publisher, StoreUnavailable
from reliamq.spi.arguments import need
from reliamq.testing.staging._tenants import TenantOutboxes, TenantSandbox
from reliamq.testing.staging.broker import StagedBackend
from reliamq.testing.staging.clock import StageClock, check_time_runs
from reliamq.testing.staging.database import check_is_for_tests, create_all, new_database
from reliamq.testing.staging.handler_warnings import showing_handler_warnings
from reliamq.testing.staging.late_messages import failing_on_late_messages
from reliamq.testing.staging.ledger import Ledger
from reliamq.testing.staging.outbox import StagedOutbox
from reliamq.testing.staging.published import Published
from reliamq.testing.staging.shared import Service, SharedBroker, groups_by_topic
from reliamq.testing.staging.stage import AddApplication, Stage
from reliamq.testing.staging.surroundings import StagedSurroundings
from reliamq.testing.staging.worker import StagedWorker

__all__ = ["Options", "Plan", "fixture", "run"]

BROKER = "RELIAMQ_TEST_BROKER"
DATABASE = "RELIAMQ_TEST_DATABASE"
STOP_DEADLINE = timedelta(seconds=1)  # a handler that is still running at the end of a test usually hangs


class Options(TypedDict, total=False):
    """The keyword arguments of `run`."""

    metadata: MetaData | None
    broker: str | None
    database: str | None
    start: datetime | None
    deliver_twice: bool


def run(app: Reliamq, **options: Unpack[Options]) -> AbstractAsyncContextManager[Stage]:
    """Open an application in the test harness: `async with run(app) as stage`.

    The application's own broker, database, schema registry and object store are not touched, and each tenant gets a new
    database or schema. The errors of `async with app` are raised here too.

    Args:
        app: The application, which must be closed.
        **options: The keyword arguments below.

    Keyword Args:
        metadata (MetaData | None): Your tables, which are created in the test's database, or for each tenant.
        broker (str | None): The URL of a real broker. Defaults to `RELIAMQ_TEST_BROKER`, or else an in-memory broker.
            All topics are created on this broker with names that begin with `test-`, and remain after the test.
        database (str | None): The URL of a server on which a database is created and dropped. Defaults to
            `RELIAMQ_TEST_DATABASE`, or else a temporary SQLite file. With Django, its test database is used.
        start (datetime | None): The initial time of the test's clock, with a time zone. Defaults to now.
        deliver_twice (bool): Whether each message is delivered again after its handler has succeeded.

    Raises:
        ConfigurationError: The application is open, an argument is invalid, or Django's database is not a test
            database.
    """
    return _checked(Plan(app, **options))


def fixture(app: Reliamq, **options: Unpack[Options]) -> Any:
    """Return a pytest fixture that gives each test a new `Stage`: `stage = fixture(app)`.

    It works with anyio's plugin, and with pytest-asyncio if `asyncio_mode` is `auto`. The arguments are those of `run`.
    """
    plan = Plan(app, **options)

    async def stage() -> AsyncIterator[Stage]:
        async with _checked(plan) as harness:
            yield harness

    return pytest.fixture(stage)


@asynccontextmanager
async def _checked(plan: Plan) -> AsyncIterator[Stage]:
    with failing_on_late_messages():
        async with plan.staged() as harness:
            yield harness


@dataclass(frozen=True)
class Plan:
    """The arguments of `run`, from which any number of harnesses can be created."""

    app: Reliamq
    metadata: MetaData | None = None
    broker: str | None = field(default=None, repr=False)
    database: str | None = field(default=None, repr=False)
    start: datetime | None = None
    deliver_twice: bool = False

    def __post_init__(self) -> None:
        need(isinstance(self.app, Reliamq), "run: app", "a Reliamq", self.app)
        need(isinstance(self.metadata, MetaData | None), "run: metadata", "like Base.metadata", self.metadata)
        is_aware = self.start is None or (isinstance(self.start, datetime) and self.start.utcoffset() is not None)
        need(is_aware, "run: start", "a datetime with a time zone", self.start)

    @asynccontextmanager
    async def staged(self, prepare: Callable[[StagedSurroundings], None] | None = None) -> AsyncIterator[Stage]:
        """Yield a new harness. `prepare` may modify its infrastructure before the application opens."""
        check_time_runs()
        clock = StageClock(time.time() if self.start is None else self.start.timestamp())
        url = self.broker or os.environ.get(BROKER) or f"memory://{uuid.uuid4().hex}"
        services: list[Service] = []

        async with AsyncExitStack() as stack:
            stack.enter_context(showing_handler_warnings())
            bodies = stack.enter_context(TemporaryDirectory(prefix="reliamq-bodies-"))
            broker = SharedBroker(url, clock, Ledger({}, clock), ObjectStoreSettings(url=bodies))

            async def add(app: Reliamq, metadata: MetaData | None, deliver_twice: bool) -> Stage:
                plan = replace(self, app=app, metadata=metadata, deliver_twice=deliver_twice)
                return await stack.enter_async_context(plan._join(broker, services, add))

            yield await stack.enter_async_context(self._join(broker, services, add, prepare))

    @asynccontextmanager
    async def _join(
        self,
        broker: SharedBroker,
        services: list[Service],
        add: AddApplication,
        prepare: Callable[[StagedSurroundings], None] | None = None,
    ) -> AsyncIterator[Stage]:
        """Open the application on the test's broker, and append it to `services`."""
        app = self.app
        clock = broker.clock
        ledger = broker.ledger
        broker.check_may_join(app)

        async with AsyncExitStack() as stack:
            internals = Internals(app)
            if internals.defers_to_harness:  # an async test in a suite that has a `sync_fixture`
                stack.callback(internals.replace_on_demand, internals.replace_on_demand(None))

            settings = await self._test_settings(stack, broker)
            backend = StagedBackend(open_backend(broker.url, settings.backends), ledger, broker.prefix)

            sandbox = TenantSandbox(app, str(settings.database), self._server, self.metadata)
            stack.push_async_callback(sandbox.aclose)

            infrastructure = self._create_infrastructure(settings, backend, clock)
            infrastructure.tenants = sandbox.refresh
            infrastructure.delivers_twice = self.deliver_twice
            if prepare is not None:
                prepare(infrastructure)
            stack.enter_context(app.running_in(infrastructure))
            ledger.add_groups(groups_by_topic(app))

            outbox: StagedOutbox | TenantOutboxes | None
            if app.tenants is None:
                outbox = await self._open(stack, clock)
            else:
                outbox = await self._open_with_tenants(stack, clock, sandbox)

            worker = await stack.enter_async_context(aclosing(StagedWorker(app, ledger.changed)))
            services.append(Service(infrastructure, backend, worker, outbox, Published(app, ledger)))
            yield Stage(app, infrastructure, backend, clock, ledger, worker, outbox, services=services, add=add)

    def _create_infrastructure(
        self, settings: Settings, backend: StagedBackend, clock: StageClock
    ) -> StagedSurroundings:
        return StagedSurroundings(settings, backend, clock)

    async def _test_settings(self, stack: AsyncExitStack, broker: SharedBroker) -> Settings:
        """Return the application's settings, with the test's broker and database in place of all configured ones."""
        own = self.app.settings
        database = await stack.enter_async_context(new_database(self._server))
        changes: dict[str, object] = {
            "broker": broker.url,
            "previous_broker": None,
            "database": database,
            "leases": None,
            "registry": broker.schema_registry,
            "object_store": broker.object_store,
            "services": {},
            "outbox": OutboxSettings(keep=own.outbox.keep),  # explicit, so that startup does not warn about 0
            "reconcile": ReconcileSettings(every=timedelta(0)),
            "durability": Durability.DEVELOPMENT,
            "tables": own.tables.model_copy(update={"schema": None}),
            "worker": own.worker.model_copy(update={"stop_deadline": STOP_DEADLINE}),
        }
        return own.model_copy(update=changes)

    @property
    def _server(self) -> str | None:
        return self.database or os.environ.get(DATABASE) or None

    async def _open(self, stack: AsyncExitStack, clock: StageClock) -> StagedOutbox | None:
        """Open the application and return its outbox, or None if reliamq cannot open Django's database."""
        database = self.app.settings.database
        if database is not None:
            check_is_for_tests(database)
            if self.metadata is not None:
                await create_all(database, self.metadata)

        await stack.enter_async_context(self.app)
        if database is None:
            return None

        databases = await stack.enter_async_context(databases_of(self.app))
        return self._create_outbox(await databases.engine(None), await self._open_publisher(stack), clock)

    def _create_outbox(self, engine: AsyncEngine, publisher: Publisher, clock: StageClock) -> StagedOutbox:
        return StagedOutbox(engine, self.app.settings, publisher, clock)

    async def _open_with_tenants(
        self, stack: AsyncExitStack, clock: StageClock, sandbox: TenantSandbox
    ) -> TenantOutboxes:
        """Open the application, and return the outboxes of its tenants."""
        # Creating many databases could exceed the application's timeout for listing the tenants, so do it in advance.
        # The tenant function may fail until the lifespan has run. If it still fails then, the application raises.
        with suppress(StoreUnavailable):
            await sandbox.refresh()
        await stack.enter_async_context(self.app)

        databases = await stack.enter_async_context(databases_of(self.app))
        return TenantOutboxes(sandbox, databases, await self._open_publisher(stack), clock)

    async def _open_publisher(self, stack: AsyncExitStack) -> Publisher:
        return await stack.enter_async_context(Internals(self.app).open_relay_publisher())
