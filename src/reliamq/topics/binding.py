"""The link from a topic to its application."""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache, cached_property

from reliamq.backends import open_backend
from reliamq.runtime.clock import Clock
from reliamq.settings import Settings
from reliamq.settings.brokers import DEFAULT_BROKER
from reliamq.spi import ConfigurationError, KnowsLimits
from reliamq.topics.namespaces import Namespaces

__all__ = ["TopicBinding", "configured_limits"]

logger = logging.getLogger("reliamq")


@dataclass(eq=False)
class TopicBinding:
    """Gives a topic access to the settings and the clock of its application.

    Attributes:
        read_settings: Not called until the first message is created, because topics are declared at import time.
        clock: The application's clock.
        namespaces: How the application's messages and outboxes are divided.
        get_backend: Returns the backend of the topic's broker, without connecting.
        is_relay_only: Returns whether the process only relays, and so neither creates nor decodes messages.
    """

    read_settings: Callable[[], Settings]
    clock: Clock
    namespaces: Namespaces
    get_backend: Callable[[], object]
    is_relay_only: Callable[[], bool]

    @cached_property
    def settings(self) -> Settings:
        return self.read_settings()

    @cached_property
    def limits(self) -> KnowsLimits | None:
        return _limits_of(self.get_backend)


@cache
def configured_limits(broker: str | None) -> KnowsLimits | None:
    """Return the broker limits for a topic without an application, from the environment and the settings files."""
    settings = Settings()
    url = settings.broker_urls.get(broker or DEFAULT_BROKER)
    return None if url is None else _limits_of(lambda: open_backend(url, settings.backends))


def _limits_of(get_backend: Callable[[], object]) -> KnowsLimits | None:
    """Return the backend if it knows its limits, or None.

    A process that only writes to the outbox needs neither a broker URL nor a client library, so it may have no backend.
    """
    try:
        backend = get_backend()
    except ConfigurationError as error:
        logger.debug("the outbox does not check the limits of the broker: %s", error)
        return None

    return backend if isinstance(backend, KnowsLimits) else None
