"""Makes retry delays follow the test's clock, on any broker.

A broker's clock cannot be advanced, so each retry is passed to the broker with a short delay. If the message comes back
before it is due by the test's clock, it is returned to the broker without reaching the worker or counting an attempt.
"""

from __future__ import annotations

import asyncio
from collections.abc import Hashable, Sequence
from dataclasses import replace
from datetime import timedelta

from reliamq.parts.identity import MessageIdentity, identity_of
from reliamq.spi import Delivery, Release, Retry, Settlement, Subscription
from reliamq.testing.staging.ledger import Ledger

__all__ = ["CRASHED", "StagedSubscription"]

CRASHED = "the crash matrix has cut the handler"
"""The reason of a retry that simulates a crash starts with this. Its message comes back as `redelivered`."""


class StagedSubscription:
    """A `reliamq.spi.Subscription` that wraps another. `topic` is the topic's name in the application."""

    def __init__(self, real: Subscription, topic: str, ledger: Ledger, short_delay: timedelta) -> None:
        self._real = real
        self._topic = topic
        self._ledger = ledger
        self._short_delay = short_delay
        self.lease_seconds = real.lease_seconds
        self._settling = asyncio.Lock()
        self._originals: dict[Hashable, Delivery] = {}  # as received from the broker, by receipt
        self._crashed: set[MessageIdentity] = set()

    @property
    def withholds(self) -> bool:
        return self._real.withholds

    async def receive(self, limit: int, *, max_bytes: int, wait: timedelta) -> Sequence[Delivery]:
        due, early = self._split_by_due_time(await self._real.receive(limit, max_bytes=max_bytes, wait=wait))
        for delivery in due:
            self._ledger.delivered(delivery)
        if early:
            await self._settle(early)
        return due

    def _split_by_due_time(self, received: Sequence[Delivery]) -> tuple[list[Delivery], list[Settlement]]:
        """Return the deliveries for the worker, and the settlements that return the others to the broker."""
        due: list[Delivery] = []
        early: list[Settlement] = []
        blocked: set[bytes | None] = set()

        for delivery in map(self._as_seen, received):
            if delivery.message.key in blocked:
                early.append(Release(delivery))
            elif (entry := self._ledger.not_due(delivery)) is None:
                due.append(delivery)
            else:
                early.append(Retry(delivery, self._short_delay, keep_order=entry.keeps_order, counts=False))
                if entry.keeps_order and delivery.message.key is not None:
                    blocked.add(delivery.message.key)
        return due, early

    def _as_seen(self, original: Delivery) -> Delivery:
        self._originals[original.receipt] = original
        message = replace(original.message, topic=self._topic)
        redelivered = original.redelivered or identity_of(message) in self._crashed
        return replace(original, message=message, redelivered=redelivered)

    def may_start(self, delivery: Delivery) -> bool:
        return self._real.may_start(self._original(delivery))

    async def begin(self, deliveries: Sequence[Delivery]) -> Sequence[Delivery]:
        return _among(deliveries, await self._real.begin([self._original(delivery) for delivery in deliveries]))

    async def extend(self, deliveries: Sequence[Delivery]) -> Sequence[Delivery]:
        return _among(deliveries, await self._real.extend([self._original(delivery) for delivery in deliveries]))

    async def settle(self, settlements: Sequence[Settlement]) -> Sequence[Settlement]:
        # Update the ledger first, because a retry may be redelivered before the broker has responded.
        for settlement in settlements:
            self._ledger.settled(settlement)
            if isinstance(settlement, Retry) and settlement.reason.startswith(CRASHED):
                self._crashed.add(identity_of(settlement.delivery.message))

        late = {settlement.delivery.receipt for settlement in await self._settle(settlements)}
        return [settlement for settlement in settlements if settlement.delivery.receipt in late]

    async def _settle(self, settlements: Sequence[Settlement]) -> Sequence[Settlement]:
        async with self._settling:  # a worker never settles concurrently, so backends need not support that
            return await self._real.settle([self._shortened(settlement) for settlement in settlements])

    def _shortened(self, settlement: Settlement) -> Settlement:
        original = self._originals.pop(settlement.delivery.receipt, settlement.delivery)
        if isinstance(settlement, Retry):
            return replace(settlement, delivery=original, delay=min(settlement.delay, self._short_delay))
        return replace(settlement, delivery=original)

    def _original(self, delivery: Delivery) -> Delivery:
        return self._originals.get(delivery.receipt, delivery)


def _among(deliveries: Sequence[Delivery], originals: Sequence[Delivery]) -> list[Delivery]:
    receipts = {delivery.receipt for delivery in originals}
    return [delivery for delivery in deliveries if delivery.receipt in receipts]
