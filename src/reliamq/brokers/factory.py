"""Chooses between a single broker and several."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from reliamq.backends import open_backend
from reliamq.brokers.contract import Brokers
from reliamq.brokers.multi import MultiBroker
from reliamq.brokers.single import SingleBroker
from reliamq.settings import Settings
from reliamq.spi import Backend, ConfigurationError, TopicSpec
from reliamq.topics import Topic

__all__ = ["brokers_of", "create_backend"]


def create_backend(
    settings: Settings, topics: Mapping[str, Topic[Any]], get_specs: Callable[[], Sequence[TopicSpec]]
) -> Backend:
    """Create `app.backend`, without connecting.

    Args:
        settings: The application's settings.
        topics: A live view of the application's topics.
        get_specs: Returns the topics and groups that the brokers must have.

    Raises:
        ConfigurationError: No broker is configured.
    """
    if settings.brokers:
        return MultiBroker.from_settings(settings, topics, get_specs)

    if settings.broker is None:
        raise ConfigurationError(
            "no broker is configured; set RELIAMQ_BROKER or 'broker' in reliamq.toml in this folder, such as "
            "embedded:///broker.db or kafka://host:9092"
        )
    return open_backend(settings.broker, settings.backends)


def brokers_of(backend: Backend) -> Brokers:
    """Return the brokers behind an application's backend."""
    return backend if isinstance(backend, MultiBroker) else SingleBroker(backend)
