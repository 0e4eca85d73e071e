"""Lets a worker start a consumer while its broker is still unavailable."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from datetime import timedelta
from functools import partial

from reliamq.brokers.connection import BackgroundConnection, closing_all
from reliamq.brokers.routes import Broker
from reliamq.parts.pause import wait_for_event
from reliamq.runtime.draining import start_draining
from reliamq.runtime.long_waits import allows_long_waits
from reliamq.spi import Delivery, Settlement, Subscription, TellsJoined

__all__ = ["open_deferred_subscription"]

INITIAL_LEASE_SECONDS = 1.0


@asynccontextmanager
async def open_deferred_subscription(
    broker: Broker, topic: str, group: str, lease: timedelta
) -> AsyncIterator[Subscription]:
    """Open a subscription that joins its group as soon as the broker is available and has passed its audit."""
    connection = broker.audited_connection(partial(broker.backend.subscription, topic, group, lease=lease))
    async with closing_all([connection]):
        connection.start()
        yield DeferredSubscription(connection, lease)


class DeferredSubscription:
    """A `reliamq.spi.Subscription` that receives nothing until the broker's own subscription is open."""

    def __init__(self, connection: BackgroundConnection[Subscription], lease: timedelta) -> None:
        self._connection = connection
        # The broker may grant a shorter lease than was asked for, and the first renewal must come in time for that
        self.lease_seconds = min(lease.total_seconds(), INITIAL_LEASE_SECONDS)

    @property
    def joined(self) -> bool:
        subscription = self._connection.client
        return subscription.joined if isinstance(subscription, TellsJoined) else subscription is not None

    @property
    def withholds(self) -> bool:
        return self._connection.client is not None and self._connection.client.withholds

    @property
    def _allows_long_waits(self) -> bool:
        return allows_long_waits(self._connection.client)

    async def _start_draining(self) -> None:
        await start_draining(self._connection.client)

    async def receive(self, limit: int, *, max_bytes: int, wait: timedelta) -> Sequence[Delivery]:
        if self._connection.client is None and not await wait_for_event(self._connection.opened, wait.total_seconds()):
            return ()
        subscription = self._connection.require()
        self.lease_seconds = subscription.lease_seconds
        return await subscription.receive(limit, max_bytes=max_bytes, wait=wait)

    def may_start(self, delivery: Delivery) -> bool:
        return self._connection.require().may_start(delivery)

    async def begin(self, deliveries: Sequence[Delivery]) -> Sequence[Delivery]:
        return await self._connection.require().begin(deliveries) if deliveries else ()

    async def extend(self, deliveries: Sequence[Delivery]) -> Sequence[Delivery]:
        return await self._connection.require().extend(deliveries) if deliveries else ()

    async def settle(self, settlements: Sequence[Settlement]) -> Sequence[Settlement]:
        return await self._connection.require().settle(settlements) if settlements else ()
