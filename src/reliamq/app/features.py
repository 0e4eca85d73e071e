"""Lists the built-in features. Other modules of this package import a feature only for the arguments of a method.

Serializers and encryption are not listed, because they attach themselves to the codec of a topic.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from reliamq.deployment.declarations.extension import DeclarationsExtension
from reliamq.deployment.declarations.schedule_owners import ScheduleOwners
from reliamq.deployment.environment.extension import EnvironmentExtension
from reliamq.deployment.migration.backend import MigratingBackend
from reliamq.deployment.migration.extension import MigrationExtension
from reliamq.deployment.registry.extension import RegistryExtension
from reliamq.deployment.relays.protection import OutboxProtection
from reliamq.deployment.state.extension import DeploymentStateExtension
from reliamq.extensions import AppContext, Extension, Listener
from reliamq.history.extension import HistoryExtension
from reliamq.monitoring import Check, CheckContext
from reliamq.runtime.sharing import KeepAlive
from reliamq.schedules import Schedule
from reliamq.schedules.extension import ScheduleExtension
from reliamq.settings import Settings, TableSettings
from reliamq.spi import Backend, Publisher, TopicSpec
from reliamq.stores import Databases, SingleDatabase
from reliamq.stores.setup import TransactionSetup
from reliamq.tenancy import Tenants
from reliamq.topics import Topic
from reliamq.topics.namespaces import SINGLE_NAMESPACE, Namespaces
from reliamq.topics.transforms import CLAIM_CHECK_TYPE
lazy from reliamq.tenancy.extension import TenantExtension, TenantNamespaces

if TYPE_CHECKING:
    from sqlalchemy import MetaData, Table

    from reliamq.claim_check.extension import ClaimCheckExtension
    from reliamq.sagas import Saga
    from reliamq.sagas.extension import SagaExtension
    from reliamq.sagas.runner import CurrentTransaction

__all__ = ["Features", "combine_brokers", "feature_metadata"]


class Features:
    """The features of one application. Sagas and claim checks are imported when it first uses them.

    Attributes:
        context: The application as its features see it.
        extensions: All extensions.
        environment: The extension that checks the marks of the servers.
        schedules: The extension for schedules.
        schedule_owners: Chooses their topics.
        history: The extension for message history and reconciliation.
        relays: Protects the outbox from relays with other settings.
        registry: The extension that registers the process on its brokers.
        declarations: The extension that compares those registrations.
        migration: The extension that follows the routes of topics.
        saga_extension: The extension for sagas, if there are any.
        claim_checks: The extension for claim checks, if a topic has one.
    """

    def __init__(self, app: AppContext, schedules: dict[str, Schedule], tenants: Tenants | None) -> None:
        self.context = app
        self.extensions: list[Extension] = []
        self.saga_extension: SagaExtension | None = None
        self.claim_checks: ClaimCheckExtension | None = None

        self.environment = EnvironmentExtension(app)
        self.schedules = ScheduleExtension(app, schedules)
        self.schedule_owners = ScheduleOwners(app, schedules, self.schedules.move)
        self.relays = OutboxProtection(app)
        self.history = HistoryExtension(replace(app, opened=self.relays.opened_for_resending))
        self.registry = RegistryExtension(app)
        self.declarations = DeclarationsExtension(app, self.registry.sessions, schedules)
        self.migration = MigrationExtension(app, self.registry)

        self.add(self.environment)
        self.add(self.schedules)
        self.add(DeploymentStateExtension(app))
        self.add(self.history)
        self.add(self.registry)
        self.add(self.declarations)
        self.add(self.migration)
        if tenants is not None:
            self.add(TenantExtension())

    def add(self, extension: Extension) -> None:
        """Add an extension, before any handler that takes its parameters."""
        self.extensions.append(extension)
        self.context.handler_factory.parameters.update(extension.parameters())

    def include_topic(self, topic: Topic[Any]) -> None:
        """Add the extensions that a topic needs."""
        content_types = {transform.content_type for transform in topic.codec.transforms}
        if CLAIM_CHECK_TYPE in content_types and self.claim_checks is None:
            from reliamq.claim_check.extension import ClaimCheckExtension

            self.claim_checks = ClaimCheckExtension(self.context)
            self.add(self.claim_checks)

    def include_saga(self, saga: Saga[Any], current_transaction: CurrentTransaction | None) -> None:
        """Register a saga. `current_transaction` is None if handlers get a SQLAlchemy session."""
        from reliamq.sagas.extension import SagaExtension

        extension = self.saga_extension or SagaExtension(self.context, current_transaction)
        extension.add(saga)

        if self.saga_extension is None:  # only now, because a rejected saga needs no tables
            self.saga_extension = extension
            self.add(extension)

    @property
    def sagas(self) -> Mapping[str, Saga[Any]]:
        """The application's sagas by name."""
        return {} if self.saga_extension is None else self.saga_extension.by_name

    def create_databases(
        self, settings: Settings, tenants: Tenants | None, setup: TransactionSetup, cache: KeepAlive | None
    ) -> Databases:
        """Return the application's databases, with the tables of its features. This does not connect."""
        if tenants is not None:
            from reliamq.tenancy.databases import TenantDatabases  # it loads SQLAlchemy

            return TenantDatabases(tenants, settings, self.tables(settings.tables), setup, cache)

        tables = () if settings.database is None else self.tables(settings.tables)  # tables load SQLAlchemy too
        return SingleDatabase(settings, tables, setup, cache)

    def create_namespaces(self, tenants: Tenants | None) -> Namespaces:
        """Return how the application's messages and outboxes are divided."""
        return SINGLE_NAMESPACE if tenants is None else TenantNamespaces()

    def tables(self, settings: TableSettings) -> Sequence[Table]:
        """Return the tables of the features that the application uses."""
        return [table for extension in self.extensions for table in extension.tables(settings)]

    def internal_topics(self) -> set[str]:
        """Return the names of the features' own topics."""
        return {name for extension in self.extensions for name in extension.internal_topics()}

    def checks(self, context: CheckContext) -> list[Check]:
        """Return the read-only checks of all extensions."""
        return [check for extension in self.extensions for check in extension.checks(context)]

    def listeners(self) -> list[Listener]:
        """Return the listeners of those extensions that have one now."""
        return [listener for extension in self.extensions if (listener := extension.listener()) is not None]

    def open_publisher(self, backend: Backend) -> AbstractAsyncContextManager[Publisher]:
        """Open the publisher of one broker, through the first extension that replaces it."""
        replacements = (extension.open_publisher(backend) for extension in self.extensions)
        return next(filter(None, replacements), None) or backend.publisher()

    @asynccontextmanager
    async def wrap_relay_publisher(self, publisher: Publisher, *, waits: bool) -> AsyncIterator[Publisher]:
        """Apply `Extension.wrap_relay_publisher` of every extension."""
        async with AsyncExitStack() as stack:
            for extension in self.extensions:
                publisher = await stack.enter_async_context(extension.wrap_relay_publisher(publisher, waits=waits))
            yield publisher


def combine_brokers(
    settings: Settings,
    topics: Mapping[str, Topic[Any]],
    get_specs: Callable[[], Sequence[TopicSpec]],
    new: Backend,
    previous: Backend,
) -> Backend:
    """Return the backend for the settings `broker` and `previous_broker` together."""
    return MigratingBackend(new, previous, settings, topics, get_specs)


def feature_metadata(settings: TableSettings) -> Sequence[MetaData]:
    """Return the tables of all built-in features, for migrations, which do not know the application."""
    from reliamq.sagas.tables import saga_tables
    from reliamq.stores.history_tables import history_tables

    return [history_tables(settings).metadata, saga_tables(settings).metadata]
