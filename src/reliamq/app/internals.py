"""The parts of an application that reliamq's own commands and integrations need, and that are not public.

No module outside this package uses a private attribute of `Reliamq`, except its subclasses through `self`. Features are
in a lower layer, and get a `reliamq.extensions.AppContext` instead.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Collection, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager, nullcontext
from typing import TYPE_CHECKING, Any, cast

from reliamq.app.application import Reliamq
from reliamq.app.entry_point import EntryPoint, Role
from reliamq.app.infrastructure import OnDemand
from reliamq.deployment.environment.verifier import EnvironmentVerifier
from reliamq.extensions import AppContext, Extension
from reliamq.history.extension import HistoryExtension
from reliamq.monitoring import Check, CheckContext
from reliamq.settings import TableSettings
from reliamq.spi import IdempotencyStore, Publisher

if TYPE_CHECKING:  # an application imports them on first use
    from sqlalchemy import Table

    from reliamq.database.sessions.factory import SessionFactory
    from reliamq.sagas import Saga

__all__ = ["Internals"]


class Internals:
    """A view of an application, without state of its own: `Internals(app).sagas`."""

    def __init__(self, app: Reliamq) -> None:
        self._app = app

    @property
    def context(self) -> AppContext:
        """The application as its features see it."""
        return self._app._features.context

    @property
    def extensions(self) -> Sequence[Extension]:
        return self._app._features.extensions

    @property
    def environment(self) -> EnvironmentVerifier:
        return self._app._features.environment.verifier

    @property
    def history(self) -> HistoryExtension:
        return self._app._features.history

    @property
    def sagas(self) -> Mapping[str, Saga[Any]]:
        return self._app._features.sagas

    @property
    def user_topics(self) -> Sequence[str]:
        """The sorted names of the topics, without those that features have added for their own use."""
        return sorted(self._app.topics.keys() - self._app._features.internal_topics())

    @property
    def lease_store(self) -> IdempotencyStore | None:
        """The argument `lease_store`."""
        return self._app._lease_store

    @property
    def session_factories(self) -> Mapping[bool, SessionFactory]:
        """The sessionmakers of `use_sessions`, by whether they are async."""
        return self._app._session_factories

    @property
    def web_lifespans(self) -> list[Any]:
        """The list to which `reliamq.web` adds the lifespan of each attached web application."""
        return self._app._web_lifespans

    @property
    def is_attached(self) -> bool:
        """Whether the lifespan of a web framework opens the application."""
        return self._app._is_attached

    @property
    def serves_requests(self) -> bool:
        """Whether the application belongs to a web framework, even to one without a lifespan."""
        return self._app._serves_requests or self.is_attached

    @property
    def has_lifespan(self) -> bool:
        return self._app._lifespan is not nullcontext

    @property
    def has_own_transactions(self) -> bool:
        """Whether handlers use the transactions of another library than SQLAlchemy, such as Django."""
        return self._app._transactions is not None

    @property
    def defers_to_harness(self) -> bool:
        """Whether the synchronous test harness runs the application, and the caller is not part of that harness."""
        return self._app._defers_to_harness

    def replace_on_demand(self, harness: OnDemand | None) -> OnDemand | None:
        """Give the application to a synchronous test harness, or to none. Close and return the previous one."""
        previous = self._app._on_demand
        try:
            if previous is not None:
                previous.close()
        finally:
            self._app._on_demand = harness
        return previous

    def create_test_database(self) -> Any:
        """Return the `OwnDatabase` of the synchronous test harness, or None if the test has to name its database."""
        return self._app._create_test_database()

    def checks(self, context: CheckContext) -> Sequence[Check]:
        """Return the read-only checks of the features."""
        return self._app._features.checks(context)

    def feature_tables(self, settings: TableSettings) -> Sequence[Table]:
        """Return the tables of the features that the application uses."""
        return self._app._features.tables(settings)

    def add_extension(self, extension: Extension) -> None:
        """Add an extension. Raises ConfigurationError if the application is open."""
        self._app._add_extension(extension)

    async def prepare_query(self) -> None:
        """Run the startup steps for reading the application's topics without opening it."""
        await self._app._prepare(Role.QUERY)

    async def prepare_change(self) -> None:
        """Run the startup steps for an operator's change. Raises ConfigurationError in another environment."""
        await self._app._prepare(Role.CHANGE)

    def check_selection(self, groups: Collection[str], topics: Collection[str]) -> None:
        """Raise ConfigurationError if a group or a topic selects no handler, as `Reliamq.run_worker` would."""
        self._app._registry.select(groups, topics)

    def keeping_engines(self) -> AbstractAsyncContextManager[object]:
        """Let a worker or a relay in the block continue on the database connection with which the application opens."""
        return self._app._maintenance.keeping_engines()

    def set_attached(self) -> None:
        self._app._is_attached = True

    def set_relay_only(self) -> None:
        """Declare, before opening, that this process neither creates nor decodes messages, and so needs no schemas."""
        self._app._is_relay_only = True

    def set_development(self) -> None:
        """Keep the relay of this process from counting as a production relay, whatever its profile."""
        self._app._features.relays.is_recorded = False

    @contextmanager
    def allowing_standby(self) -> Iterator[None]:
        """Let a relay that starts during the block stand by while those of other web processes are active."""
        self._app._may_stand_by = True
        try:
            yield
        finally:
            self._app._may_stand_by = False

    async def load_schema_ids(self) -> None:
        """Look up the schema ids for publishing, without opening the application."""
        await self._app._load_schema_ids()

    @asynccontextmanager
    async def open_relay_publisher(self) -> AsyncIterator[Publisher]:
        """Open the publisher for the test harness's relay, in the open application."""
        app = self._app
        async with (
            app._open_publisher(app.backend) as publisher,
            cast("EntryPoint", app._entry).state.restoring_groups(publisher) as restoring,
            app._features.wrap_relay_publisher(restoring, waits=True) as wrapped,
        ):
            yield wrapped
