"""Defines the :class:`~reliamq.spi.Backend` for RabbitMQ, from which reliamq gets everything else in this package."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import AbstractAsyncContextManager
from datetime import timedelta

from reliamq.spi import (
    Capabilities,
    ConfigurationError,
    DeadLetters,
    Durability,
    Publisher,
    StatusReader,
    Storage,
    Subscription,
)
from reliamq_rabbitmq.catalog.dead_letters import open_dead_letters
from reliamq_rabbitmq.consuming.subscription import open_subscription
from reliamq_rabbitmq.publisher import open_publisher
from reliamq_rabbitmq.settings import read_settings
from reliamq_rabbitmq.status import open_status
from reliamq_rabbitmq.storage import open_storage

__all__ = ["CAPABILITIES", "RabbitmqBackend"]

CAPABILITIES = Capabilities(
    durability=Durability.REPLICATED, networked=True, keeps_finished=False, drains_when_full=True
)


class RabbitmqBackend:
    """Connects reliamq to one RabbitMQ cluster.  Creating the backend does no I/O."""

    name = "rabbitmq"
    capabilities = CAPABILITIES

    def __init__(self, url: str, settings: Mapping[str, object] | None = None) -> None:
        self._settings = read_settings(url, settings or {})
        self.url = self._settings.url

    def __repr__(self) -> str:
        return f"<RabbitmqBackend {self.url}>"

    def storage(self) -> AbstractAsyncContextManager[Storage]:
        """Connect, to declare and audit topics; see :meth:`reliamq.spi.Backend.storage`."""
        return open_storage(self._settings)

    def publisher(self) -> AbstractAsyncContextManager[Publisher]:
        """Open a publisher; see :meth:`reliamq.spi.Backend.publisher`."""
        return open_publisher(self._settings)

    def subscription(self, topic: str, group: str, *, lease: timedelta) -> AbstractAsyncContextManager[Subscription]:
        """Subscribe to a topic as a member of a declared group; see :meth:`reliamq.spi.Backend.subscription`.

        Raises ConfigurationError if the lease is not above zero.
        """
        if lease <= timedelta():
            raise ConfigurationError(f"group '{group}' on '{topic}': a lease of {lease} is over before it began")
        return open_subscription(self._settings, topic, group, lease)

    def dead_letters(self) -> AbstractAsyncContextManager[DeadLetters]:
        """Connect, to store and read dead letters of all topics; see :meth:`reliamq.spi.Backend.dead_letters`."""
        return open_dead_letters(self._settings)

    def status(self) -> AbstractAsyncContextManager[StatusReader]:
        """Open a reader that tells how far groups are behind; see :meth:`reliamq.spi.TellsStatus.status`."""
        return open_status(self._settings)
