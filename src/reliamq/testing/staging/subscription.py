"""Lets retries wait by the stage's clock, on any broker.

No broker's clock can be moved.  So the broker gets each retry with a short delay.  If the message comes back before the
stage's clock has reached its time, it goes back to the broker once more, unseen by the worker and uncounted.
"""

from __future__ import annotations

import asyncio
from collections.abc import Hashable, Sequence
from dataclasses import replace
from datetime import timedelta

from reliamq.spi import Delivery, Release, Retry, Settlement, Subscription
from reliamq.testing.staging.ledger import Ledger

__all__ = ["CRASHED", "StagedSubscription"]

CRASHED = "the crash matrix has cut the handler"
"""The beginning of the reason of a retry that stands for a crash.  Its message comes again as `redelivered`."""


class StagedSubscription:
    """A `reliamq.spi.Subscription` around another.  topic: its name in the application."""

    def __init__(self, real: Subscription, topic: str, ledger: Ledger, short_delay: timedelta) -> None:
        self._real, self._topic, self._ledger, self._short_delay = real, topic, ledger, short_delay
        self.lease_seconds, self._settling = real.lease_seconds, asyncio.Lock()
        self._originals: dict[Hashable, Delivery] = {}  # as the broker gave them, by receipt
        self._crashed: set[str] = set()

    @property
    def withholds(self) -> bool:
        return self._real.withholds

    async def receive(self, limit: int, *, max_bytes: int, wait: timedelta) -> Sequence[Delivery]:
        due, early = self._sorted(await self._real.receive(limit, max_bytes=max_bytes, wait=wait))
        for delivery in due:
            self._ledger.delivered(delivery)
        if early:
            await self._settle(early)
        return due

    def _sorted(self, received: Sequence[Delivery]) -> tuple[list[Delivery], list[Settlement]]:
        """Return the deliveries that the worker gets, and the settlements that give the others back."""
        due, early, stopped = list[Delivery](), list[Settlement](), set[bytes | None]()
        for delivery in map(self._as_seen, received):
            if delivery.message.key in stopped:
                early.append(Release(delivery))
            elif (entry := self._ledger.not_due(delivery)) is None:
                due.append(delivery)
            else:
                early.append(Retry(delivery, self._short_delay, keep_order=entry.keeps_order, counts=False))
                if entry.keeps_order and delivery.message.key is not None:
                    stopped.add(delivery.message.key)
        return due, early

    def _as_seen(self, original: Delivery) -> Delivery:
        self._originals[original.receipt] = original
        redelivered = original.redelivered or original.message.id in self._crashed
        return replace(original, message=replace(original.message, topic=self._topic), redelivered=redelivered)

    def may_start(self, delivery: Delivery) -> bool:
        return self._real.may_start(self._original(delivery))

    async def begin(self, deliveries: Sequence[Delivery]) -> Sequence[Delivery]:
        return _among(deliveries, await self._real.begin([self._original(one) for one in deliveries]))

    async def extend(self, deliveries: Sequence[Delivery]) -> Sequence[Delivery]:
        return _among(deliveries, await self._real.extend([self._original(one) for one in deliveries]))

    async def settle(self, settlements: Sequence[Settlement]) -> Sequence[Settlement]:
        # The ledger comes first, because a retry may be back before the broker has answered
        for one in settlements:
            self._ledger.settled(one)
            if isinstance(one, Retry) and one.reason.startswith(CRASHED):
                self._crashed.add(one.delivery.message.id)
        late = {one.delivery.receipt for one in await self._settle(settlements)}
        return [one for one in settlements if one.delivery.receipt in late]

    async def _settle(self, settlements: Sequence[Settlement]) -> Sequence[Settlement]:
        async with self._settling:  # a worker never settles in two tasks at once, so no backend needs to allow that
            return await self._real.settle([self._shortened(one) for one in settlements])

    def _shortened(self, settlement: Settlement) -> Settlement:
        original = self._originals.pop(settlement.delivery.receipt, settlement.delivery)
        if isinstance(settlement, Retry):
            return replace(settlement, delivery=original, delay=min(settlement.delay, self._short_delay))
        return replace(settlement, delivery=original)

    def _original(self, delivery: Delivery) -> Delivery:
        return self._originals.get(delivery.receipt, delivery)


def _among(deliveries: Sequence[Delivery], originals: Sequence[Delivery]) -> list[Delivery]:
    receipts = {one.receipt for one in originals}
    return [one for one in deliveries if one.receipt in receipts]
