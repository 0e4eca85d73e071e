"""Counts the deliveries that a member of a group holds, renews their leases, and stops attempts that take too long."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Hashable, Iterable, Sequence

import anyio

from reliamq.consuming.time_limit import TimeLimit
from reliamq.settings import WorkerSettings
from reliamq.spi import BrokerUnavailable, Delivery, Settlement, Subscription

__all__ = ["InFlight", "InFlightSet"]

logger = logging.getLogger("reliamq.consuming")
CHECK_SECONDS = 0.05


class InFlight:
    """A delivery that a member of a group has received and not settled."""

    __slots__ = ("delivery", "key", "limit", "lost", "singly")

    def __init__(self, delivery: Delivery) -> None:
        self.delivery, self.key = delivery, delivery.message.key
        self.lost = False  # its lease has ended, so another member may have the message
        self.limit: TimeLimit | None = None  # of the running attempt
        self.singly = False  # it was in a batch that failed


class InFlightSet:
    """Keeps the deliveries that a member of a group has received and not settled."""

    def __init__(self, subscription: Subscription, settings: WorkerSettings, label: str) -> None:
        self._subscription, self.settings, self.label = subscription, settings, label
        self._held: dict[Hashable, InFlight] = {}
        self._size = 0
        self._changed = asyncio.Event()

    @property
    def room(self) -> tuple[int, int]:
        """The number of messages, and the number of bytes, that the member may still receive (C10)."""
        return self.settings.prefetch - len(self._held), self.settings.prefetch_bytes - self._size

    def __bool__(self) -> bool:
        return bool(self._held)

    def add(self, deliveries: Sequence[Delivery]) -> list[InFlight]:
        """Count deliveries that the member has received, and return each as a `InFlight`."""
        added = list(map(InFlight, deliveries))
        for held in added:
            self._held[held.delivery.receipt] = held
            self._size += held.delivery.message.size
        return added

    def remove(self, settlements: Iterable[Settlement]) -> None:
        """Forget deliveries, now that the broker knows what became of them."""
        for settlement in settlements:
            if self._held.pop(settlement.delivery.receipt, None) is not None:
                self._size -= settlement.delivery.message.size
        self._changed.set()

    async def wait_for_room(self) -> None:
        """Wait until the next deliveries are settled, which makes room for new messages."""
        self._changed.clear()
        await self._changed.wait()

    async def wait_until_settled(self) -> None:
        while self._held:
            await self.wait_for_room()

    async def renew_leases(self) -> None:
        """Renew the leases of all deliveries until cancelled (C7)."""
        while True:
            await anyio.sleep(self._subscription.lease_seconds / 3)
            held = [one for one in self._held.values() if not one.lost]
            try:
                renewed = await self._subscription.extend([one.delivery for one in held])
            except BrokerUnavailable as error:
                logger.warning("%s: %d leases cannot be renewed: %s", self.label, len(held), error)
                continue
            kept = {delivery.receipt for delivery in renewed}
            for one in held:
                if one.delivery.receipt not in kept:
                    self._lose(one)

    def _lose(self, held: InFlight) -> None:
        """Note that a lease is lost, and stop the attempt at its message."""
        held.lost = True
        # Without an attempt nothing is logged, because the message may be settled
        if held.limit is not None:
            logger.warning("%s: lease of message %s lost, attempt ended", self.label, held.delivery.message.id)
            held.limit.stop_now()

    def cancel_harmless_attempts(self, is_transactional: Callable[[Delivery], bool]) -> None:
        """Cancel the attempts that cannot have had an effect outside a transaction, and release them uncounted."""
        for held in self._held.values():
            if held.limit is not None and (not held.limit.handler_ran or is_transactional(held.delivery)):
                held.lost = True
                held.limit.stop_now()

    async def watch_attempts(self) -> None:
        """Stop each attempt that exceeds its time limit, until cancelled."""
        # One task costs less than a timer for each attempt
        while True:
            await anyio.sleep(CHECK_SECONDS)
            now = time.monotonic()
            for held in self._held.values():
                if held.limit is not None:
                    held.limit.check(now)
