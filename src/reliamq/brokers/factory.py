"""Chooses between a single broker and several."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from reliamq.backends import open_backend
from reliamq.brokers.contract import Brokers
from reliamq.brokers.metadata_durability import HasMetadataDurability
from reliamq.brokers.multi import MultiBroker
from reliamq.brokers.single import SingleBroker
from reliamq.brokers.verification import required_durability
from reliamq.settings import Settings
from reliamq.settings.brokers import DEFAULT_BROKER
from reliamq.spi import Backend, ConfigurationError, Durability, TopicSpec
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

    backends = {name: _open(name, url, settings, topics) for name, url in settings.broker_urls.items()}
    if settings.previous_broker is not None:
        previous = _open(DEFAULT_BROKER, settings.previous_broker, settings, topics)
        backends[DEFAULT_BROKER] = combine(backends[DEFAULT_BROKER], previous)

    if settings.brokers:
        return MultiBroker.from_settings(settings, topics, get_specs, backends)
    return backends[DEFAULT_BROKER]


def _open(name: str, url: str, settings: Settings, topics: Mapping[str, Topic[Any]]) -> Backend:
    """Return the backend of one broker, whose metadata is as durable as the application's most durable topic on it."""
    backend = open_backend(url, settings.backends)

    def highest_durability() -> Durability:
        default = required_durability(backend, settings)
        requested = [topic.durability for topic in topics.values() if (topic.broker or DEFAULT_BROKER) == name]
        return max((default if durability is None else durability for durability in requested), default=default)

    if isinstance(backend, HasMetadataDurability):
        backend.metadata_durability = highest_durability
    return backend


def brokers_of(backend: Backend) -> Brokers:
    """Return the brokers behind an application's backend."""
    return backend if isinstance(backend, MultiBroker) else SingleBroker(backend)
