"""Says where an application runs.  Nothing is read from the environment or from files before somebody needs it."""

from __future__ import annotations

from functools import cached_property

from reliamq.app.registry import Registry
from reliamq.backends import open_backend
from reliamq.parts.clock import Clock
from reliamq.settings import Settings, masked
from reliamq.spi import Backend, ConfigurationError

__all__ = ["Surroundings"]


class Surroundings:
    """Holds the settings, the backend and the clock of an application.  None: the usual one, made at its first use."""

    def __init__(
        self, settings: Settings | None = None, backend: Backend | None = None, clock: Clock | None = None
    ) -> None:
        if settings is not None:
            self.settings = settings
        self.backend, self.clock = backend, clock or Clock()

    def __str__(self) -> str:
        """Return the broker's URL without secrets, as far as it is known without reading the settings."""
        if self.backend is not None:
            return masked(self.backend.url)
        if "settings" not in vars(self):
            return "the configured broker"
        return "no broker" if self.settings.broker is None else masked(self.settings.broker)

    @cached_property
    def settings(self) -> Settings:
        return Settings()

    def backend_for(self, settings: Settings) -> Backend:
        """Return the backend, and make it at the first call.  settings: those that the application has now."""
        if self.backend is None:
            if settings.broker is None:
                raise ConfigurationError(
                    "no broker is configured; set RELIAMQ_BROKER or 'broker' in reliamq.toml in this folder, such as "
                    "embedded:///broker.db or kafka://host:9092"
                )
            self.backend = open_backend(settings.broker, settings.backends)
        return self.backend

    def changed(self, registry: Registry) -> Registry:
        """Return what a worker runs here.  A test replaces provided values, and adds middleware."""
        return registry
