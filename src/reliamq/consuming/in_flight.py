"""Tracks a consumer's unsettled deliveries, renews their leases, and cancels attempts that time out."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Hashable, Iterable, Sequence

import anyio

from reliamq.consuming.time_limit import TimeLimit
from reliamq.runtime.read_ahead import Account
from reliamq.runtime.ticks import aligned
from reliamq.settings import WorkerSettings
from reliamq.spi import BrokerUnavailable, Delivery, Settlement, Subscription

__all__ = ["InFlight", "InFlightSet"]

logger = logging.getLogger("reliamq.consuming")
MIN_CHECK_SECONDS = 0.05
MAX_CHECK_SECONDS = 0.5


class InFlight:
    """A delivery that a consumer has received and not yet settled."""

    __slots__ = ("batch_failed", "delivery", "key", "limit", "lost")

    def __init__(self, delivery: Delivery) -> None:
        self.delivery = delivery
        self.key = delivery.message.key
        self.lost = False  # its lease has expired, so another consumer may have the message
        self.limit: TimeLimit | None = None  # of the running attempt
        self.batch_failed = False  # it was part of a failed batch, and now runs on its own


class InFlightSet:
    """All deliveries that a consumer has received and not yet settled."""

    def __init__(self, subscription: Subscription, settings: WorkerSettings, label: str, account: Account) -> None:
        self._subscription = subscription
        self.settings = settings
        self.label = label
        self._entries: dict[Hashable, InFlight] = {}
        self._size = 0
        self._account = account
        self._has_own_limit = "prefetch_bytes" in settings.model_fields_set
        self._changed = asyncio.Event()
        self._added = asyncio.Event()

    @property
    def room(self) -> tuple[int, int]:
        """How many more messages, and how many more bytes, the consumer may receive (C10)."""
        size = self.settings.prefetch_bytes - self._size
        if not self._has_own_limit:
            # All consumers may be waiting for messages when a backlog arrives
            size = min(size, self._account.room, self._account.even_share)
        return self.settings.prefetch - len(self._entries), size

    @property
    def waits_for_slots(self) -> bool:
        """Whether there are attempts, and all of them wait for slots that other consumers hold."""
        return {entry.limit.is_waiting for entry in self._entries.values() if entry.limit is not None} == {True}

    def __len__(self) -> int:
        return len(self._entries)

    def add(self, deliveries: Sequence[Delivery]) -> list[InFlight]:
        """Start tracking received deliveries, and return their entries."""
        added = list(map(InFlight, deliveries))
        for entry in added:
            self._entries[entry.delivery.receipt] = entry
            self._size += entry.delivery.message.size
        self._account.hold(self._size)
        self._added.set()
        return added

    def remove(self, settlements: Iterable[Settlement]) -> None:
        """Stop tracking deliveries that the broker has settled."""
        for settlement in settlements:
            if self._entries.pop(settlement.delivery.receipt, None) is not None:
                self._size -= settlement.delivery.message.size
        self._account.hold(self._size)
        self._changed.set()

    async def wait_for_room(self) -> None:
        """Wait until the next deliveries are settled, which makes room for new messages."""
        self._changed.clear()
        await self._changed.wait()

    async def wait_until_settled(self) -> None:
        while self._entries:
            await self.wait_for_room()

    async def _wait_for_deliveries(self) -> None:
        if not self._entries:
            self._added.clear()
            await self._added.wait()

    async def renew_leases(self) -> None:
        """Renew the leases of all deliveries until cancelled (C7)."""
        while True:
            await self._wait_for_deliveries()
            await anyio.sleep(aligned(self._subscription.lease_seconds / 3))
            entries = [entry for entry in self._entries.values() if not entry.lost]
            if not entries:
                continue

            try:
                renewed = await self._subscription.extend([entry.delivery for entry in entries])
            except BrokerUnavailable as error:
                logger.warning("%s: cannot renew %d leases: %s", self.label, len(entries), error)
                continue

            receipts = {delivery.receipt for delivery in renewed}
            self._mark_lost(entry for entry in entries if entry.delivery.receipt not in receipts)

    def _mark_lost(self, entries: Iterable[InFlight]) -> None:
        """Record that leases are lost, and cancel the running attempts."""
        cancelled = []
        for entry in entries:
            entry.lost = True
            # Without a running attempt, nothing is logged, because the message may just have been settled
            if entry.limit is not None:
                entry.limit.stop_now()
                cancelled.append(entry.delivery.message.id)

        if cancelled:
            noun = "message" if len(cancelled) == 1 else "messages"
            logger.warning("%s: lease of %s %s lost, attempt ended", self.label, noun, ", ".join(cancelled))

    def cancel_harmless_attempts(self, is_transactional: Callable[[Delivery], bool]) -> None:
        """Cancel the attempts that cannot have had an effect outside a transaction, and release them uncounted."""
        for entry in self._entries.values():
            if entry.limit is not None and (not entry.limit.handler_ran or is_transactional(entry.delivery)):
                entry.lost = True
                entry.limit.stop_now()

    def recheck_waits(self) -> None:
        """Withdraw the attempts that wait for a slot and may no longer start."""
        for entry in self._entries.values():
            if entry.limit is not None:
                entry.limit.recheck_wait()

    async def watch_attempts(self, shortest_timeout: float) -> None:
        """Cancel each attempt that exceeds its time limit. Runs until cancelled."""
        # One polling task costs less than a timer for each attempt. No limit can both begin and end during a sleep
        interval = min(shortest_timeout, MAX_CHECK_SECONDS)
        while True:
            await self._wait_for_deliveries()
            now = time.monotonic()
            left = [entry.limit.check(now) for entry in self._entries.values() if entry.limit is not None]
            await anyio.sleep(max(MIN_CHECK_SECONDS, min([aligned(interval), *left])))
