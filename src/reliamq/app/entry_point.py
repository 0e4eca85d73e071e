"""What the startup steps of an entry point share, and the steps that belong to no feature."""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Collection
from contextlib import AbstractAsyncContextManager, AsyncExitStack, aclosing, asynccontextmanager
from enum import Flag, auto

import anyio

from reliamq.app.base import ApplicationBase, databases_of
from reliamq.app.transactions import Sessions
from reliamq.brokers import BrokerConnections, TopicPublisher, brokers_of
from reliamq.brokers.verification import verify_durability
from reliamq.deployment.state.startup import StateStartup
from reliamq.maintenance import Job
from reliamq.monitoring.health import APPLICATION_LABEL
from reliamq.parts._acceptance import log_finding
from reliamq.runtime.tasks import gather_all
from reliamq.runtime.waits import Reason
from reliamq.settings.audit import audit_variables
from reliamq.settings.brokers import DEFAULT_BROKER
from reliamq.spi import Backend, DistributedLock
from reliamq.stores import Databases
from reliamq.stores.leases import open_locks
from reliamq.telemetry import otel
from reliamq.telemetry.health import ComponentHealth
from reliamq.telemetry.logs import enable_loggers
from reliamq.topics.groups import GroupKey

__all__ = ["EntryPoint", "Role", "StartupStopped"]

logger = logging.getLogger("reliamq")


class Role(Flag):
    """The kind of an entry point, or the kinds that need a startup step."""

    APPLICATION = auto()
    """`async with app`, with which the commands, the web integrations and the test harness start too."""
    INNER_WORKER = auto()
    """`run_worker` in an open application, which has already run its own steps."""
    INNER_RELAY = auto()
    """`run_relay` in an open application."""
    STANDALONE_WORKER = auto()
    """`run_worker` in a closed application. It enters no lifespan, creates no tables, and waits out an outage."""
    STANDALONE_RELAY = auto()
    """`run_relay` in a closed application."""
    DECLARATION = auto()
    """`declare` in a closed application."""
    CHANGE = auto()
    """An operator's change, such as dropping a dead letter or renaming a group."""
    QUERY = auto()
    """A method or a command that does not open the application, such as `status`."""

    INNER = INNER_WORKER | INNER_RELAY
    STANDALONE = STANDALONE_WORKER | STANDALONE_RELAY
    WORKER = INNER_WORKER | STANDALONE_WORKER
    RELAY = INNER_RELAY | STANDALONE_RELAY
    PROCESS = APPLICATION | STANDALONE
    """Every publisher, worker and relay is preceded by these steps, whether the application is open or not."""


class StartupStopped(Exception):
    """A worker or a relay was told to stop while it waited for a server."""


class EntryPoint:
    """One call of an entry point, such as `async with app`, and what its startup steps have opened.

    Args:
        app: The application.
        role: The kind of entry point.
        label: Its name in the output of readiness.
        stop: Ends a worker or a relay.
        outer: The open application, for an inner worker or relay.

    Attributes:
        stack: Closes what the steps have opened, when the call ends.
        temporary: Closes what only the steps need, after the last one.
        health: Has the current step, and later the waits of the whole worker or relay.
        state: The deployment state.
        jobs: The periodic jobs that steps have added for a worker or a relay.
    """

    # Each is set by a step
    shared_databases: Databases
    brokers: BrokerConnections
    publisher: TopicPublisher

    def __init__(
        self,
        app: ApplicationBase,
        role: Role,
        label: str = APPLICATION_LABEL,
        stop: anyio.Event | None = None,
        outer: EntryPoint | None = None,
    ) -> None:
        self.app = app
        self.features = app._features
        self.role = role
        self.stop = stop or anyio.Event()
        self.stack = AsyncExitStack()
        self.temporary = AsyncExitStack()
        self.health = ComponentHealth(label, reason=Reason.STARTUP_STEP)
        self.jobs: list[Job] = []

        self.state: StateStartup = StateStartup(self.features.context) if outer is None else outer.state
        if outer is not None:
            self.brokers = outer.brokers

    # --- without a connection --------------------------------------------------------------------------------------

    def check_handlers(self) -> None:
        app = self.app
        app._derive_settings()  # the program may have assigned others
        app._create_guards(app._registry.all_handlers(), databases_of(app)).check()

    def check_settings(self) -> None:
        for extension in self.features.extensions:
            extension.check_settings(self.app.settings)

    def open_lifespan(self) -> AbstractAsyncContextManager[object]:
        return self.app._lifespan()

    def start_telemetry(self) -> None:
        enable_loggers()
        otel.find_metrics()
        for finding in audit_variables(self.app.settings):
            log_finding(logger, logging.WARNING, finding, self.app.settings.accepted_findings)

    async def open_serializers(self) -> None:
        # Not `app.topics`: the Django admin's application lists another one's topics, and must not open them
        for topic in list(self.app._registry.topics.values()):
            await self.stack.enter_async_context(topic.codec.opened())
        if not self.app._is_relay_only:
            await self.app._load_schema_ids()

    async def open_transactions(self) -> None:
        self.app._sessions = await self.stack.enter_async_context(aclosing(Sessions(databases_of(self.app))))
        if self.app.settings.database is not None:
            from reliamq.outbox.wakeup import close_senders  # it loads SQLAlchemy

            self.stack.callback(close_senders, self.app.settings.database)

    async def share_connections(self) -> None:
        """Let the following steps use the same connections to the database."""
        self.shared_databases = await self.temporary.enter_async_context(self.app._maintenance.databases())

    # --- brokers ---------------------------------------------------------------------------------------------------

    async def choose_schedule_topics(self) -> None:
        must_open_soon = self.app._is_broker_optional or bool(self.app.settings.brokers)
        await self.features.schedule_owners.choose_topics(is_urgent=must_open_soon and self.role is Role.APPLICATION)

    async def audit_brokers(self) -> None:
        """Declare the topics and audit the brokers (S3). One that may be down is audited before its first use."""
        app = self.app
        app.specs()  # a broker that does not support a topic is refused without waiting for it

        is_application = self.role is Role.APPLICATION
        optional = is_application and app._is_broker_optional
        self.brokers = BrokerConnections(self.stack, app.backend, app.settings, self._audit_broker, optional=optional)
        await (self.brokers.audit_required_broker() if is_application else self.brokers.audit_without_publishing())

    async def _audit_broker(self, name: str, backend: Backend) -> None:
        _, specs = brokers_of(self.app.backend).split(self.app.specs())[name or None]
        label = f"broker '{name}'" if name else None
        must_declare = self.role is Role.APPLICATION
        is_quiet = not self.app._infrastructure.logs_audit

        async with self.declaring(name, backend):
            await verify_durability(
                backend, specs, self.app.settings, label=label, is_quiet=is_quiet, must_declare=must_declare
            )

    @asynccontextmanager
    async def declaring(self, name: str | None, backend: Backend) -> AsyncIterator[None]:
        """Surround each attempt to declare the topics of a broker, which has no name if it is the only one."""
        verifier = self.features.environment.verifier
        # The database is checked because its recorded groups are declared too
        await gather_all([verifier.check_broker(backend), verifier.check_database_if_up()])
        async with self.state.declaring(name or DEFAULT_BROKER):
            yield

    async def wait_for_broker(self) -> None:
        if self.brokers.is_pending:
            async with self.app._health.running([], self.stop):  # so that the gauges show the outage
                if not await self.brokers.wait_until_connected(self.stop):
                    raise StartupStopped

    async def open_locks(self) -> None:
        @asynccontextmanager
        async def connect() -> AsyncIterator[DistributedLock | None]:
            async with open_locks(self.app.settings) as locks:
                await self.features.environment.verifier.check_leases()
                yield locks

        self.app._locks = await self.brokers.open_locks(connect)

    async def open_publisher(self) -> None:
        self.publisher = await self.brokers.open_publisher(self.app.topics.values(), self.app._open_publisher)
        for extension in self.features.extensions:
            self.publisher = await self.stack.enter_async_context(extension.wrap_publisher(self.publisher))

    # --- features --------------------------------------------------------------------------------------------------

    async def record_groups(self) -> None:
        await self.features.history.record_groups(self.brokers, self.shared_databases)

    def detecting_other_databases(self, groups: Collection[GroupKey]) -> AbstractAsyncContextManager[None]:
        return self.state.detecting_other_databases(groups, self.app._loss_reporters, self.jobs)

    async def check_saga_tables(self) -> None:
        if self.features.saga_extension is not None:
            await self.features.saga_extension.check_tables(self.shared_databases)

    async def check_packet_limit(self) -> None:
        if self.features.claim_checks is not None:
            await self.features.claim_checks.check_packet_limit(self.shared_databases)
