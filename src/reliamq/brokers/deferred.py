"""The publisher and the locks of an application that may have opened before their server was available."""

from __future__ import annotations

import time
from collections.abc import Awaitable
from contextlib import AbstractAsyncContextManager
from datetime import timedelta

from reliamq.brokers.connection import BackgroundConnection
from reliamq.brokers.contract import TopicPublisher
from reliamq.settings import Settings, masked
from reliamq.spi import (
    BrokerUnavailable,
    Confirmation,
    DistributedLock,
    FencingToken,
    Message,
    Rejected,
    StoreUnavailable,
)

__all__ = ["DeferredLocks", "DeferredPublisher"]


class DeferredPublisher:
    """Publishes to a broker once it is connected.

    Args:
        connection: Opens the broker's publisher.
        waits: Whether an earlier message waits for the broker until its deadline, instead of being rejected at once.
    """

    def __init__(self, connection: BackgroundConnection[TopicPublisher], *, waits: bool) -> None:
        self._connection = connection
        self._waits = waits

    def publish(self, message: Message, *, deadline: timedelta) -> Awaitable[Confirmation]:
        """Publish as `ConfirmingPublisher.publish` does. No message overtakes one that has waited for the broker."""
        publisher = self._connection.client
        if publisher is None or self._connection.waiters:
            return self._publish_when_connected(message, deadline)
        return publisher.publish(message, deadline=deadline)

    async def _publish_when_connected(self, message: Message, deadline: timedelta) -> Confirmation:
        started = time.monotonic()
        if self._waits:
            await self._connection.wait_in_line(deadline.total_seconds())

        try:
            publisher = self._connection.require()
        except BrokerUnavailable as error:
            raise Rejected(message.topic, message.id, str(error)) from error
        return await publisher.publish(message, deadline=deadline - timedelta(seconds=time.monotonic() - started))


class DeferredLocks:
    """The locks on the server in the setting `leases`, which are unavailable until it is connected."""

    def __init__(self, connection: BackgroundConnection[DistributedLock | None], settings: Settings) -> None:
        self._connection = connection
        self._settings = settings

    def hold(self, name: str, *, lease: timedelta, wait: timedelta) -> AbstractAsyncContextManager[FencingToken]:
        """See `reliamq.spi.DistributedLock.hold`."""
        locks = self._connection.client
        if locks is None:
            error = self._connection.error
            detail = f"it has been unavailable since the application started: {error or 'no answer yet'}"
            raise StoreUnavailable(masked(self._settings.leases or ""), detail) from error
        return locks.hold(name, lease=lease, wait=wait)
