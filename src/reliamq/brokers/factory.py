"""Chooses between a single broker and several."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from reliamq.backends import open_backend
from reliamq.brokers.contract import Brokers
from reliamq.brokers.multi import MultiBroker
from reliamq.brokers.single import SingleBroker
from reliamq.settings import Settings
from reliamq.settings.brokers import DEFAULT_BROKER
from reliamq.spi import Backend, ConfigurationError, TopicSpec
from reliamq.topics import Topic

__all__ = ["brokers_of", "create_backend"]


def create_backend(
    settings: Settings,
    topics: Mapping[str, Topic[Any]],
    get_specs: Callable[[], Sequence[TopicSpec]],
    combine: Callable[[Backend, Backend], Backend],
) -> Backend:
    """Create `app.backend`, without connecting.

    Args:
        settings: The application's settings.
        topics: A live view of the application's topics.
        get_specs: Returns the topics and groups that the brokers must have.
        combine: Returns one backend for those of `broker` and `previous_broker`.

    Raises:
        ConfigurationError: No broker is configured.
    """
    if not settings.broker_urls:
        raise ConfigurationError(
            "no broker is configured; set RELIAMQ_BROKER or 'broker' in reliamq.toml in this folder, such as "
            "embedded:///broker.db or kafka://host:9092"
        )

    backends = {name: open_backend(url, settings.backends) for name, url in settings.broker_urls.items()}
    if settings.previous_broker is not None:
        previous = open_backend(settings.previous_broker, settings.backends)
        backends[DEFAULT_BROKER] = combine(backends[DEFAULT_BROKER], previous)

    if settings.brokers:
        return MultiBroker.from_settings(settings, topics, get_specs, backends)
    return backends[DEFAULT_BROKER]


def brokers_of(backend: Backend) -> Brokers:
    """Return the brokers behind an application's backend."""
    return backend if isinstance(backend, MultiBroker) else SingleBroker(backend)
