"""The :class:`~reliamq.spi.Backend` for Redis and Valkey, which opens publishers, subscriptions and the other parts."""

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
from reliamq_redis.catalog.dead_letters import open_dead_letters
from reliamq_redis.consuming.subscription import open_subscription
from reliamq_redis.publisher import open_publisher
from reliamq_redis.settings import read_settings
from reliamq_redis.status import open_status
from reliamq_redis.storage.storage import open_storage

__all__ = ["CAPABILITIES", "RedisBackend"]

CAPABILITIES = Capabilities(durability=Durability.REPLICATED, networked=True, drains_when_full=True)


class RedisBackend:
    """The backend for one Redis primary with its replicas, or for one Cluster.  Making it does not connect."""

    name = "redis"
    capabilities = CAPABILITIES

    def __init__(self, url: str, settings: Mapping[str, object] | None = None) -> None:
        self._settings = read_settings(url, settings or {})
        self.url = self._settings.url

    def __repr__(self) -> str:
        return f"<RedisBackend {self.url}>"

    def storage(self) -> AbstractAsyncContextManager[Storage]:
        """Open the storage, which declares and audits topics; see :meth:`reliamq.spi.Backend.storage`."""
        return open_storage(self._settings)

    def publisher(self) -> AbstractAsyncContextManager[Publisher]:
        """Open a publisher; see :meth:`reliamq.spi.Backend.publisher`."""
        return open_publisher(self._settings)

    def subscription(self, topic: str, group: str, *, lease: timedelta) -> AbstractAsyncContextManager[Subscription]:
        """Join a declared group of a topic; see :meth:`reliamq.spi.Backend.subscription`."""
        if lease <= timedelta():
            raise ConfigurationError(f"group '{group}' on '{topic}': a lease of {lease} is over before it began")
        return open_subscription(self._settings, topic, group, lease)

    def dead_letters(self) -> AbstractAsyncContextManager[DeadLetters]:
        """Open the dead letters of all topics; see :meth:`reliamq.spi.Backend.dead_letters`."""
        return open_dead_letters(self._settings)

    def status(self) -> AbstractAsyncContextManager[StatusReader]:
        """Open a reader that tells how far groups are behind; see :meth:`reliamq.spi.TellsStatus.status`."""
        return open_status(self._settings)
