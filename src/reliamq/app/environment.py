"""Says where an application runs.  Nothing is read from the environment or from files before somebody needs it."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from typing import Any

from reliamq.app.registry import Registry
from reliamq.backends import open_backend
from reliamq.brokers import Brokers, check_names
from reliamq.runtime.clock import Clock
from reliamq.settings import Settings, masked
from reliamq.spi import Backend, ConfigurationError, TopicSpec
from reliamq.topics import Topic

__all__ = ["Environment"]


class Environment:
    """Holds the settings, the backend and the clock of an application.  None: the usual one, made at its first use."""

    hears_pauses = True

    def __init__(
        self, settings: Settings | None = None, backend: Backend | None = None, clock: Clock | None = None
    ) -> None:
        if settings is not None:
            self.settings = settings
        self.backend, self.clock = backend, clock or Clock()
        self._has_one_backend = backend is not None  # it gets every topic, whatever broker the topic names

    def __str__(self) -> str:
        """Return the broker's URL without secrets, as far as it is known without reading the settings."""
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
        """Return the backend, and make it at the first call.  The arguments are what the application has now."""
        if self.backend is None:
            self.check_brokers(settings, topics)
            self.backend = Brokers.of(settings, topics, specs) if settings.brokers else _only_backend(settings)
        return self.backend

    def check_brokers(self, settings: Settings, topics: Mapping[str, Topic[Any]]) -> None:
        """Raise ConfigurationError if a topic has no broker here."""
        if not self._has_one_backend:
            check_names(topics.values(), settings)

    def changed(self, registry: Registry) -> Registry:
        """Return what a worker runs here.  A test replaces provided values, and adds middleware."""
        return registry


def _only_backend(settings: Settings) -> Backend:
    if settings.broker is None:
        raise ConfigurationError(
            "no broker is configured; set RELIAMQ_BROKER or 'broker' in reliamq.toml in this folder, such as "
            "embedded:///broker.db or kafka://host:9092"
        )
    return open_backend(settings.broker, settings.backends)
