"""A subscription for brokers that assign whole partitions ("shares") to consumers.

Each partition has a `reliamq.parts.window.Window`, which decides which message is delivered next. The backend persists
the changes of the windows before `ShareSubscription.settle` returns (C1).
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import time
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Collection, Coroutine, Hashable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta
from math import inf
from typing import Any, Protocol

from reliamq.parts._revocation import is_paused, is_revoked
from reliamq.parts.attempts import Attempts
from reliamq.parts.pause import wait_for_event
from reliamq.parts.presence import Presence
from reliamq.parts.window import Entry, Room, Window
from reliamq.runtime.tasks import background_tasks
from reliamq.runtime.ticks import aligned
from reliamq.spi.messages import Delivery, Message
from reliamq.spi.outcomes import Ack, Release, Retry, Settlement

__all__ = ["PostponingSubscription", "Share", "ShareSubscription", "foreign_message", "present", "receipt_of"]

LEASE_CHECK_SECONDS = 0.2
BUFFER_CHECK_SECONDS = 1.0
LONG = timedelta(seconds=30)
"""A non-blocking retry with a longer delay is stored outside its partition."""
MIN_REMEMBERED_RECEIPTS = 100
"""The last batch and at least this many receipts are remembered, so that a repeated settlement is not reported as late.

The number is small, because a process has a subscription for each topic and group.
"""
MANY_DELAYED = 400
"""This many delayed messages nearly fill the smallest default read-ahead buffer of a partition."""
DELAYED_CHECK_SECONDS = 2.0
DELAYED_LOG_SECONDS = 60.0
DELAYED_WARNING = (
    "group '%s': %d messages of partition %d wait in memory for a retry, a rate limit or a circuit breaker, and may "
    "block later messages of other keys; give a handler that waits its own group, or use non-blocking retries"
)
Receipt = tuple[int, int, int]
"""The partition, the position in it, and the number of the delivery."""


class Share[Content](Protocol):
    """A partition that a consumer owns or is waiting for.

    Attributes:
        number: Identifies the partition within its group.
        retiring: Whether the partition is being revoked. If so, no message is delivered and no handler starts.
        settled: Set whenever a delivery ends.
    """

    number: int
    retiring: bool
    settled: asyncio.Event

    @property
    def window(self) -> Window[Content] | None:
        """The buffered messages, or None while another consumer owns the partition. This may change at any time."""
        ...


class ShareSubscription[S: Share[Any], Content](ABC):
    """A `reliamq.spi.Subscription` over partitions. A backend implements `message` and `write`.

    Args:
        presence: The consumer's group membership.
        shares: The partitions that the consumer owns or is waiting for, by `number`.
        group: The name of the consumer group.
        lease: How long a delivery lasts without renewal.
        logger: The logger of the backend.
    """

    def __init__(
        self, presence: Presence, shares: dict[int, S], group: str, lease: timedelta, logger: logging.Logger
    ) -> None:
        self._lease = lease.total_seconds()
        self.lease_seconds = self._lease
        self._presence = presence
        self._shares = shares
        self._group = group
        self._logger = logger
        self._delivery_numbers = itertools.count(1)
        self._applied: dict[Receipt, S] = {}  # settled in the window, but not yet on the broker
        self._settled = set[Receipt]()
        self._settled_earlier = set[Receipt]()
        self._rotation = 0
        self._check_delayed_at = 0.0
        self._needs_watching = asyncio.Event()

    # --- implemented by the backend --------------------------------------------------------------------------------

    @abstractmethod
    def message(self, share: S, entry: Entry[Content]) -> tuple[Message, str]:
        """Return the message of an entry, and its human-readable position on the broker."""

    @abstractmethod
    async def write(self, shares: Collection[S]) -> Collection[S]:
        """Persist the changes of these partitions' windows on the broker.

        If the call is cancelled, the windows keep their changes, and the next call persists them.

        Returns:
            The partitions that the consumer has lost.

        Raises:
            BrokerUnavailable: The broker cannot be reached.
        """

    def apply(self, settlement: Settlement, window: Window[Content], entry: Entry[Content]) -> None:
        """Apply a settlement to the window that holds its message."""
        if isinstance(settlement, Ack):
            window.finish(entry)
        elif isinstance(settlement, Release):
            window.release(entry)
        else:
            due = time.monotonic() + settlement.delay.total_seconds()
            window.retry(entry, due=due, apart=not settlement.keep_order, counts=settlement.counts)

    @property
    def joined(self) -> bool:
        """Whether this consumer is in its group; see `reliamq.spi.TellsJoined`."""
        return self._presence.joined

    async def _start_draining(self) -> None:
        """See `reliamq.runtime.draining`."""
        await self._presence._start_draining()

    # --- receiving -------------------------------------------------------------------------------------------------

    async def receive(self, limit: int, *, max_bytes: int, wait: timedelta) -> Sequence[Delivery]:
        """Return deliveries from all partitions of this consumer; see `reliamq.spi.Subscription.receive`."""
        deadline = time.monotonic() + wait.total_seconds()
        with self._presence.asking():
            while limit > 0:
                self._presence.changed.clear()
                taken = self._take(limit, max_bytes)
                if has_messages := bool(taken) or self._has_messages():
                    self._needs_watching.set()

                left = deadline - time.monotonic()
                if taken or left <= 0:
                    return taken
                self._presence.check()

                # `changed` announces new messages, but not everything that lets a buffered one be delivered
                if has_messages or not self._presence.is_sure:
                    left = min(left, self._next_due(), BUFFER_CHECK_SECONDS)
                await wait_for_event(self._presence.changed, left)
        return ()

    def _has_messages(self) -> bool:
        windows = (partition.window for partition in self._shares.values())
        return any(window is not None and (window.handed or window._kept) for window in windows)

    def _open(self) -> Iterable[tuple[S, Window[Content]]]:
        """Yield the partitions from which messages may be delivered."""
        if not self._presence.is_sure:
            return

        for partition in self._shares.values():
            if not partition.retiring and (window := partition.window) is not None and not is_paused(window):
                yield partition, window

    def _take(self, limit: int, max_bytes: int) -> Sequence[Delivery]:
        """Return deliveries up to both limits. The first partition rotates with each call, for fairness."""
        partitions = list(self._open())
        if partitions:
            self._rotation = (self._rotation + 1) % len(partitions)

        # A busy consumer lets its revoked partitions drain, one after another
        partitions = partitions[self._rotation :] + partitions[: self._rotation]
        partitions.sort(key=lambda opened: opened[0].number if is_revoked(opened[1]) else -1)

        now = time.monotonic()
        room = Room[Content](limit, max_bytes, now + self._lease, self._delivery_numbers)
        deliveries: list[Delivery] = []
        for partition, window in partitions:
            window.take(room, now=now)
            deliveries += self._deliveries(partition, room.taken[len(deliveries) :])
        return deliveries

    def _next_due(self) -> float:
        """Return the seconds until the next requeued message is due, or infinity if there is none."""
        dues = [due for _, window in self._open() if (due := window.next_due()) is not None]
        return max(0.001, min(dues) - time.monotonic()) if dues else inf

    def _deliveries(self, partition: S, entries: Iterable[Entry[Content]]) -> list[Delivery]:
        deliveries = []
        number = partition.number
        group = self._group
        for entry in entries:
            message, place = self.message(partition, entry)
            receipt = number, entry.position, entry.hand
            deliveries.append(
                Delivery(message, group, place, receipt, entry.failures, entry.crashes, entry.redelivered)
            )
        return deliveries

    # --- ownership of deliveries -----------------------------------------------------------------------------------

    def _held(self, delivery: Delivery) -> tuple[S, Window[Content], Entry[Content]] | None:
        return self._find(receipt_of(delivery))

    def _find(self, receipt: Receipt) -> tuple[S, Window[Content], Entry[Content]] | None:
        number, position, hand = receipt
        partition = self._shares.get(number)
        if partition is None or (window := partition.window) is None:
            return None
        entry = window.held(position, hand)
        return None if entry is None else (partition, window, entry)

    @property
    def withholds(self) -> bool:
        """Always False: released messages stay in this consumer's buffer, so releasing makes no room for others."""
        return False

    def may_start(self, delivery: Delivery) -> bool:
        """Return whether this consumer still owns the delivery, and its partition is not being drained.

        If so, the handler counts as started.
        """
        held = self._find(receipt_of(delivery))
        if held is None or not self._presence.is_sure:
            return False

        partition, window, entry = held
        if partition.retiring or is_paused(window, entry.key):
            return False

        entry.started = True
        entry._started_at = time.monotonic()  # a handler that waits for a slot asks again, so it is no long job
        return True

    async def begin(self, deliveries: Sequence[Delivery]) -> Sequence[Delivery]:
        """Record that the handlers of these deliveries are starting (C4). Return the deliveries still owned."""
        partitions: set[S] = set()
        for partition, window, entry in [held for delivery in deliveries if (held := self._held(delivery))]:
            window.begin(entry)
            partitions.add(partition)

        lost = await self.write(partitions)
        return [delivery for delivery in deliveries if (held := self._held(delivery)) and held[0] not in lost]

    async def extend(self, deliveries: Sequence[Delivery]) -> Sequence[Delivery]:
        """Renew leases. Return the deliveries that this consumer still owns."""
        # This needs no request to the broker, because the owner of a partition owns all its messages
        until = time.monotonic() + self._lease
        kept = []
        for delivery in deliveries:
            if held := self._held(delivery):
                held[2].until = until
            if held or receipt_of(delivery) in self._applied:  # its settlement has not reached the broker yet
                kept.append(delivery)
        return kept

    # --- settling --------------------------------------------------------------------------------------------------

    async def settle(self, settlements: Sequence[Settlement]) -> Sequence[Settlement]:
        """Persist settlements. Return those that arrived after this consumer had lost the lease (C12)."""
        receipts = [receipt_of(settlement.delivery) for settlement in settlements]
        applied, late = self._apply_all(settlements, receipts)
        partitions = set(applied.values())
        for partition in partitions:
            partition.settled.set()
            self._presence.changed.set()

        # If this is cancelled or fails, the core repeats the same settlements, and they are persisted then
        with self._presence.telling():
            lost = await self.write(partitions)

        for receipt in applied:
            self._applied.pop(receipt, None)
        if lost:  # before the broker had stored their settlements
            late.update(receipt for receipt, partition in applied.items() if partition in lost)
        self._remember(applied.keys() - late if late else applied)

        if not late:
            return []
        return [settlement for settlement, receipt in zip(settlements, receipts, strict=True) if receipt in late]

    def _apply_all(
        self, settlements: Sequence[Settlement], receipts: Sequence[Receipt]
    ) -> tuple[dict[Receipt, S], set[Receipt]]:
        """Apply settlements to the windows. Return the receipts to persist, with their partitions, and the late."""
        partitions = self._shares
        applied = dict[Receipt, S]()
        late = set[Receipt]()

        # Each window is looked up only once, because `write` detects whether the partition is still owned
        windows = {number: partition.window for number, partition in partitions.items()}
        for settlement, receipt in zip(settlements, receipts, strict=True):
            number, position, hand = receipt
            if (window := windows.get(number)) is not None and (entry := window.held(position, hand)) is not None:
                self.apply(settlement, window, entry)
                applied[receipt] = self._applied[receipt] = partitions[number]
            elif receipt in self._applied:
                applied[receipt] = self._applied[receipt]
            elif receipt not in self._settled and receipt not in self._settled_earlier:
                late.add(receipt)
        return applied, late

    def _remember(self, receipts: Iterable[Receipt]) -> None:
        """Remember settled receipts. They are evicted by generation, which is cheaper than individually."""
        if len(self._settled) >= MIN_REMEMBERED_RECEIPTS:
            self._settled_earlier = self._settled
            self._settled = set()
        self._settled.update(receipts)

    # --- leases ----------------------------------------------------------------------------------------------------

    async def watch(self) -> None:
        """Until cancelled, requeue the messages whose lease has expired, so that they are redelivered (C2)."""
        while True:
            if not self._has_messages():
                self._needs_watching.clear()
                await self._needs_watching.wait()

            await asyncio.sleep(self._seconds_until_lease_check())
            for partition in self._shares.values():
                if (window := partition.window) is not None and (lost := window.expire(time.monotonic())):
                    self._logger.warning("group '%s': %d leases expired; redelivering", self._group, len(lost))
                    partition.settled.set()
                    self._presence.abandon()
            self._report_delayed(time.monotonic())

    def _seconds_until_lease_check(self) -> float:
        # The lease of a delivery that starts during the sleep cannot expire before its end
        now = time.monotonic()
        windows = [window for partition in self._shares.values() if (window := partition.window) is not None]
        left = [entry.until - now for window in windows for entry in window._handed.values()]
        return max(LEASE_CHECK_SECONDS, min(self._lease, aligned(DELAYED_CHECK_SECONDS), *left))

    def _report_delayed(self, now: float) -> None:
        """Warn of head-of-line blocking if delayed messages take much of the read-ahead buffer of a partition."""
        if now < self._check_delayed_at:
            return

        self._check_delayed_at = now + DELAYED_CHECK_SECONDS
        for partition in self._shares.values():
            if (window := partition.window) is None:
                continue
            if (count := window.count_delayed(now)) >= MANY_DELAYED or (count and window._is_out_of_memory):
                self._logger.warning(DELAYED_WARNING, self._group, count, partition.number)
                self._check_delayed_at = now + DELAYED_LOG_SECONDS
                return


class PostponingSubscription[S: Share[Any], Content](ShareSubscription[S, Content]):
    """A subscription that stores non-blocking retries of over 30 seconds outside their partition (C6)."""

    @abstractmethod
    async def postpone(self, leaving: Mapping[Hashable, tuple[S, Content, Attempts, timedelta]]) -> Collection[object]:
        """Store messages, given by receipt, for redelivery after their delays. Return the receipts of those stored."""

    async def settle(self, settlements: Sequence[Settlement]) -> Sequence[Settlement]:
        """Postpone long retries, and then settle as the base class does. A postponed message is acknowledged."""
        leaving = {}
        for settlement in settlements:
            if not isinstance(settlement, Retry) or settlement.keep_order or settlement.delay <= LONG:
                continue
            if held := self._held(settlement.delivery):
                partition, _, entry = held
                attempts = Attempts(entry.failures + settlement.counts, entry.crashes)
                leaving[settlement.delivery.receipt] = partition, entry.content, attempts, settlement.delay

        if not leaving:
            return await super().settle(settlements)

        # After a crash or a cancellation between these two steps, a message may be delivered from both places
        postponed = await self.postpone(leaving)
        effective = [
            Ack(settlement.delivery) if settlement.delivery.receipt in postponed else settlement
            for settlement in settlements
        ]
        late = {settlement.delivery.receipt for settlement in await super().settle(effective)}
        return [settlement for settlement in settlements if settlement.delivery.receipt in late]


def foreign_message(topic: str, place: str, broker: str, body: bytes, headers: Mapping[str, str]) -> Message:
    """Wrap a record that is not a CloudEvent in a message with its body and an empty type (C11).

    Args:
        topic: The name of the topic.
        place: Identifies the record within its topic. It must be the same in every delivery.
        broker: The `source` of the message.
        body: The body of the record.
        headers: The headers of the record.
    """
    return Message(
        topic,
        body,
        id=f"{topic}/{place}",
        type="",
        source=broker,
        time=datetime.now(UTC),
        content_type="application/octet-stream",
        headers=headers,
    )


def receipt_of(delivery: Delivery) -> tuple[Any, ...]:
    """Return the receipt of a delivery.

    Raises:
        TypeError: The receipt is not a tuple, so another backend created it.
    """
    receipt = delivery.receipt
    if not isinstance(receipt, tuple):
        raise TypeError(f"delivery of message {delivery.message.id} has a receipt of another broker: {receipt!r}")
    return receipt


@asynccontextmanager
async def present(presence: Presence, *work: Coroutine[Any, Any, None], name: str) -> AsyncIterator[None]:
    """Run a consumer for the duration of the `with` block. On exit, it leaves its group and releases its messages.

    Args:
        presence: Joins and leaves the group.
        *work: Coroutines to run as background tasks, such as `ShareSubscription.watch`.
        name: The name of the tasks, for debugging.
    """
    async with background_tasks(*work, presence.stay(), name=name):
        try:
            yield
        finally:
            presence.stopping = True
