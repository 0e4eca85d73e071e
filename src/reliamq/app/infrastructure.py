"""The settings, backend and clock with which an application runs. They are loaded on first use."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import cached_property, partial
from typing import Any, Protocol

from reliamq.app.features import combine_brokers
from reliamq.app.registry import Registry
from reliamq.brokers import check_broker_names, create_backend
from reliamq.runtime.clock import Clock
from reliamq.settings import Settings, masked
from reliamq.spi import Backend, TopicSpec
from reliamq.stores import Databases
from reliamq.tenancy import Tenants
from reliamq.topics import Topic

__all__ = ["Infrastructure", "OnDemand"]


class OnDemand(Protocol):
    """The synchronous test harness, which opens an application only when a test needs it.

    To all code outside the harness, the application appears open. `async with app`, `run_worker` and `run_relay` do
    nothing there, so that no lifespan reaches a real broker or takes the test's messages.
    """

    def open(self) -> None:
        """Block until the application is open. Any thread may call this."""

    def close(self) -> None:
        """Close the application, if it is open."""


class Infrastructure:
    """The settings, backend and clock of an application. The test harness substitutes its own.

    Args:
        settings: By default, they are read from environment variables and files.
        backend: Serves every topic, whichever broker the topic names. By default, the settings name the brokers.
        clock: By default, the system's clock.

    Attributes:
        polls_pauses: Whether workers poll the database for paused groups.
        logs_audit: Whether startup logs the findings of each broker's audit, and warns of a development broker.
        uses_application_engines: Whether the sessions of `use_sessions` connect through their own engines.
        keeps_database: Whether `settings.database` applies even with Django, which otherwise selects the database.
        tenants: If set, it is called in place of the application's tenant function.
    """

    polls_pauses = True
    logs_audit = True
    uses_application_engines = True
    keeps_database = False
    tenants: Tenants | None = None

    def __init__(
        self, settings: Settings | None = None, backend: Backend | None = None, clock: Clock | None = None
    ) -> None:
        if settings is not None:
            self.settings = settings
        self.backend = backend
        self.clock = clock or Clock()
        self._has_explicit_backend = backend is not None

    def __str__(self) -> str:
        """Return the broker's URL without secrets, as far as it is known without loading the settings."""
        if self.backend is not None:
            return masked(self.backend.url)
        if "settings" not in vars(self):
            return "the configured broker"
        return ", ".join(map(masked, self.settings.broker_urls.values())) or "no broker"

    @cached_property
    def settings(self) -> Settings:
        return Settings()

    def backend_for(
        self, settings: Settings, topics: Mapping[str, Topic[Any]], specs: Callable[[], Sequence[TopicSpec]]
    ) -> Backend:
        """Return the backend. The first call creates it with `reliamq.brokers.create_backend`."""
        if self.backend is None:
            self.check_brokers(settings, topics)
            self.backend = create_backend(settings, topics, specs, partial(combine_brokers, settings, topics, specs))
        return self.backend

    def check_brokers(self, settings: Settings, topics: Mapping[str, Topic[Any]]) -> None:
        """Raise ConfigurationError if the broker of a topic is not configured."""
        if not self._has_explicit_backend:
            check_broker_names(topics.values(), settings)

    def adapt_databases(self, databases: Databases) -> Databases:
        """Return the databases to use. The synchronous test harness redirects transactions to the test's database."""
        return databases

    def registry_for_worker(self, registry: Registry) -> Registry:
        """Return the registry for a worker. The test harness replaces provided values and adds middleware."""
        return registry
