"""Lets a worker start a group whose broker is still away."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import timedelta

from reliamq.brokers.connection import BackgroundConnection
from reliamq.parts.pause import wait_for_event
from reliamq.spi import Delivery, Settlement, Subscription, TellsJoined

__all__ = ["LateSubscription"]

SHORT_LEASE_SECONDS = 1.0


class LateSubscription:
    """A `reliamq.spi.Subscription` that receives nothing until the broker's own subscription is open."""

    def __init__(self, late: BackgroundConnection[Subscription], lease: timedelta) -> None:
        self._late = late
        # The broker may grant a shorter lease than was asked for, and the first renewal must come in time for that
        self.lease_seconds = min(lease.total_seconds(), SHORT_LEASE_SECONDS)

    @property
    def joined(self) -> bool:
        own = self._late.part
        return own.joined if isinstance(own, TellsJoined) else own is not None

    @property
    def withholds(self) -> bool:
        return self._late.part is not None and self._late.part.withholds

    async def receive(self, limit: int, *, max_bytes: int, wait: timedelta) -> Sequence[Delivery]:
        if self._late.part is None and not await wait_for_event(self._late.opened, wait.total_seconds()):
            return ()
        own = self._late.now()
        self.lease_seconds = own.lease_seconds
        return await own.receive(limit, max_bytes=max_bytes, wait=wait)

    def may_start(self, delivery: Delivery) -> bool:
        return self._late.now().may_start(delivery)

    async def begin(self, deliveries: Sequence[Delivery]) -> Sequence[Delivery]:
        return await self._late.now().begin(deliveries) if deliveries else ()

    async def extend(self, deliveries: Sequence[Delivery]) -> Sequence[Delivery]:
        return await self._late.now().extend(deliveries) if deliveries else ()

    async def settle(self, settlements: Sequence[Settlement]) -> Sequence[Settlement]:
        return await self._late.now().settle(settlements) if settlements else ()
