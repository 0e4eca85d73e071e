"""A subscription for brokers that give each member whole shares of a group's messages, such as partitions or queues.

Each share has a `reliamq.parts.window.Window`, which decides which message is delivered next.  Before
`ShareSubscription.settle` returns, the backend stores what changed in the windows (C1).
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
from typing import Any, Generic, Protocol, TypeVar

from reliamq.parts.attempts import Attempts
from reliamq.parts.pause import wait_for_event
from reliamq.parts.presence import Presence
from reliamq.parts.window import Entry, Room, Window
from reliamq.runtime.tasks import background_tasks
from reliamq.spi.messages import Delivery, Message
from reliamq.spi.outcomes import Ack, Release, Retry, Settlement

__all__ = ["PostponingSubscription", "Share", "ShareSubscription", "foreign_message", "present", "receipt_of"]

WATCH_SECONDS = 0.2
LONG = timedelta(seconds=30)
"""A message that gives way for longer than this waits outside its share."""
REMEMBERED = 10_000  # settled receipts at least, so that settling twice is not reported as too late
MANY_DELAYED = 400
"""This many delayed messages nearly fill the smallest default read-ahead buffer of a partition."""
DELAYED_CHECK_SECONDS = 2.0
DELAYED_LOG_SECONDS = 60.0
DELAYED = (
    "group '%s': %d messages of partition %d wait in memory for a retry, a rate limit or a circuit breaker, and may "
    "block later messages of other keys; give a handler that waits its own group, or use non-blocking retries"
)
Receipt = tuple[int, int, int]
"""The share, the position in it, and the number of the delivery."""
Content = TypeVar("Content")


class Share(Protocol[Content]):
    """One share that a member has or waits for.

    number: tells the share from the others of its group.
    retiring: True if another member wants the share.  Then no message is delivered, and no handler starts.
    settled: an event that is set whenever a delivery ends.
    """

    number: int
    retiring: bool
    settled: asyncio.Event

    @property
    def window(self) -> Window[Content] | None:
        """The messages of the share.  None while another member has the share, which may change at any time."""
        ...


S = TypeVar("S", bound=Share[Any])


class ShareSubscription(ABC, Generic[S, Content]):
    """A `reliamq.spi.Subscription`, to which a backend adds `message` and `write`.

    shares: those that its member has or waits for, by their `number`.
    """

    def __init__(
        self, presence: Presence, shares: dict[int, S], group: str, lease: timedelta, logger: logging.Logger
    ) -> None:
        self.lease_seconds = self._lease = lease.total_seconds()
        self._presence, self._shares, self._group, self._logger = presence, shares, group, logger
        self._hands = itertools.count(1)
        self._applied: dict[Receipt, S] = {}  # the window knows, and the broker does not yet
        self._settled, self._settled_earlier = set[Receipt](), set[Receipt]()
        self._first = 0
        self._check_delayed_at = 0.0

    # --- what the backend does -------------------------------------------------------------------------------------

    @abstractmethod
    def message(self, share: S, entry: Entry[Content]) -> tuple[Message, str]:
        """Return the message of an entry, and a text that tells people where the broker keeps it."""

    @abstractmethod
    async def write(self, shares: Collection[S]) -> Collection[S]:
        """Store on the broker what changed in the windows of these shares.  Return those that the member has lost.

        Raises BrokerUnavailable.  Cancelled: the windows keep their changes, and the next call stores them.
        """

    def apply(self, settlement: Settlement, window: Window[Content], entry: Entry[Content]) -> None:
        """Tell a window how the delivery of one of its messages ended."""
        if isinstance(settlement, Ack):
            window.finish(entry)
        elif isinstance(settlement, Release):
            window.release(entry)
        else:
            due = time.monotonic() + settlement.delay.total_seconds()
            window.retry(entry, due=due, apart=not settlement.keep_order, counts=settlement.counts)

    @property
    def joined(self) -> bool:
        """True while this member is in its group; see `reliamq.spi.TellsJoined`."""
        return self._presence.joined

    # --- receiving -------------------------------------------------------------------------------------------------

    async def receive(self, limit: int, *, max_bytes: int, wait: timedelta) -> Sequence[Delivery]:
        """Return deliveries from all shares of this member, as `reliamq.spi.Subscription.receive` promises."""
        deadline = time.monotonic() + wait.total_seconds()
        with self._presence.asking():
            while limit > 0:
                self._presence.changed.clear()
                taken = self._take(limit, max_bytes)
                left = deadline - time.monotonic()
                if taken or left <= 0:
                    return taken
                self._presence.check()
                await wait_for_event(self._presence.changed, min(left, self._next_due()))
        return ()

    def _open(self) -> Iterable[tuple[S, Window[Content]]]:
        """Yield the shares from which messages may be delivered."""
        for share in self._shares.values() if self._presence.is_sure else ():
            if not share.retiring and (window := share.window) is not None:
                yield share, window

    def _take(self, limit: int, max_bytes: int) -> Sequence[Delivery]:
        """Return deliveries up to both limits, from one share after another.  Each call begins with another share."""
        shares = list(self._open())
        if shares:
            self._first = (self._first + 1) % len(shares)
        now = time.monotonic()
        room = Room[Content](limit, max_bytes, now + self._lease, self._hands)
        deliveries: list[Delivery] = []
        for share, window in shares[self._first :] + shares[: self._first]:
            window.take(room, now=now)
            deliveries += self._deliveries(share, room.taken[len(deliveries) :])
        return deliveries

    def _next_due(self) -> float:
        """Return in how many seconds the next released or failed message may be delivered again; 1: there is none."""
        dues = [due for _, window in self._open() if (due := window.next_due()) is not None]
        return max(0.001, min(dues) - time.monotonic()) if dues else WATCH_SECONDS * 5

    def _deliveries(self, share: S, entries: Iterable[Entry[Content]]) -> list[Delivery]:
        deliveries, number, group = [], share.number, self._group
        for entry in entries:
            message, place = self.message(share, entry)
            receipt = number, entry.position, entry.hand
            deliveries.append(
                Delivery(message, group, place, receipt, entry.failures, entry.crashes, entry.redelivered)
            )
        return deliveries

    # --- keeping ---------------------------------------------------------------------------------------------------

    def _held(self, delivery: Delivery) -> tuple[S, Window[Content], Entry[Content]] | None:
        return self._find(receipt_of(delivery))

    def _find(self, receipt: Receipt) -> tuple[S, Window[Content], Entry[Content]] | None:
        number, position, hand = receipt
        share = self._shares.get(number)
        if share is None or (window := share.window) is None:
            return None
        entry = window.held(position, hand)
        return None if entry is None else (share, window, entry)

    @property
    def withholds(self) -> bool:
        """False: releasing deliveries brings no other messages, because released ones stay in this member's memory."""
        return False

    def may_start(self, delivery: Delivery) -> bool:
        """Return whether this member still has the delivery, and no other member wants its share.

        After True, the handler counts as started.
        """
        held = self._find(receipt_of(delivery))
        if held is None or held[0].retiring or not self._presence.is_sure:
            return False
        held[2].started = True
        return True

    async def begin(self, deliveries: Sequence[Delivery]) -> Sequence[Delivery]:
        """Store that the handlers of these deliveries start (C4).  Return the deliveries that this member still has."""
        shares: set[S] = set()
        for share, window, entry in [held for delivery in deliveries if (held := self._held(delivery))]:
            window.begin(entry)
            shares.add(share)
        lost = await self.write(shares)
        return [delivery for delivery in deliveries if (held := self._held(delivery)) and held[0] not in lost]

    async def extend(self, deliveries: Sequence[Delivery]) -> Sequence[Delivery]:
        """Renew leases.  Return the deliveries that this member still has."""
        # The broker need not be asked, because the member that has a share has its messages, too
        until = time.monotonic() + self._lease
        kept = []
        for delivery in deliveries:
            if held := self._held(delivery):
                held[2].until = until
            if held or receipt_of(delivery) in self._applied:  # the broker does not know yet that it is settled
                kept.append(delivery)
        return kept

    # --- settling --------------------------------------------------------------------------------------------------

    async def settle(self, settlements: Sequence[Settlement]) -> Sequence[Settlement]:
        """Store how deliveries ended.  Return the settlements that came after this member had lost the lease (C12)."""
        receipts = [receipt_of(one.delivery) for one in settlements]
        applied, late = self._apply_all(settlements, receipts)
        shares = set(applied.values())
        for share in shares:
            share.settled.set()
            self._presence.changed.set()
        # If this is cancelled or fails, the core settles the same deliveries again, and they are stored then.
        with self._presence.telling():
            lost = await self.write(shares)
        for receipt in applied:
            self._applied.pop(receipt, None)
        if lost:  # before the broker knew
            late.update(receipt for receipt, share in applied.items() if share in lost)
        self._remember(applied.keys() - late if late else applied)
        return [one for one, receipt in zip(settlements, receipts, strict=True) if receipt in late] if late else []

    def _apply_all(
        self, settlements: Sequence[Settlement], receipts: Sequence[Receipt]
    ) -> tuple[dict[Receipt, S], set[Receipt]]:
        """Tell the windows how deliveries ended.  Return the receipts to store with their shares, and late receipts."""
        shares, applied, late = self._shares, dict[Receipt, S](), set[Receipt]()
        # One look at each window is enough, because `write` finds out whether the member still has the share
        windows = {number: share.window for number, share in shares.items()}
        for one, receipt in zip(settlements, receipts, strict=True):
            number, position, hand = receipt
            if (window := windows.get(number)) is not None and (entry := window.held(position, hand)) is not None:
                self.apply(one, window, entry)
                applied[receipt] = self._applied[receipt] = shares[number]
            elif receipt in self._applied:
                applied[receipt] = self._applied[receipt]
            elif receipt not in self._settled and receipt not in self._settled_earlier:
                late.add(receipt)
        return applied, late

    def _remember(self, receipts: Iterable[Receipt]) -> None:
        """Remember settled receipts.  The oldest are forgotten together, which is cheaper than one after another."""
        if len(self._settled) >= REMEMBERED:
            self._settled_earlier, self._settled = self._settled, set()
        self._settled.update(receipts)

    # --- leases ----------------------------------------------------------------------------------------------------

    async def watch(self) -> None:
        """Until cancelled, take back the messages whose lease has ended, so that they are delivered again (C2)."""
        while True:
            await asyncio.sleep(WATCH_SECONDS)
            for share in self._shares.values():
                if (window := share.window) is not None and (lost := window.expire(time.monotonic())):
                    self._logger.warning("group '%s': %d leases ran out; those come again", self._group, len(lost))
                    share.settled.set()
                    self._presence.abandon()
            self._report_delayed(time.monotonic())

    def _report_delayed(self, now: float) -> None:
        """Warn of head-of-line blocking if delayed messages take much of the read-ahead buffer of a partition."""
        if now < self._check_delayed_at:
            return

        self._check_delayed_at = now + DELAYED_CHECK_SECONDS
        for share in self._shares.values():
            if (window := share.window) is not None and (count := window.count_delayed(now)) >= MANY_DELAYED:
                self._logger.warning(DELAYED, self._group, count, share.number)
                self._check_delayed_at = now + DELAYED_LOG_SECONDS
                return


class PostponingSubscription(ShareSubscription[S, Content]):
    """A subscription whose backend stores a message outside its share if it gives way for over 30 seconds (C6)."""

    @abstractmethod
    async def postpone(self, leaving: Mapping[Hashable, tuple[S, Content, Attempts, timedelta]]) -> Collection[object]:
        """Store messages that come back after their delays, by receipt.  Return the receipts of those stored."""

    async def settle(self, settlements: Sequence[Settlement]) -> Sequence[Settlement]:
        """Postpone long retries, and then settle as the base class does.  A postponed message is finished here."""
        leaving = {}
        for one in settlements:
            if not isinstance(one, Retry) or one.keep_order or one.delay <= LONG:
                continue
            if held := self._held(one.delivery):
                share, _, entry = held
                attempts = Attempts(entry.failures + one.counts, entry.crashes)
                leaving[one.delivery.receipt] = share, entry.content, attempts, one.delay
        if not leaving:
            return await super().settle(settlements)
        away = await self.postpone(leaving)  # after a crash or a cancellation, a message may come from both places
        told = [Ack(one.delivery) if one.delivery.receipt in away else one for one in settlements]
        late = {one.delivery.receipt for one in await super().settle(told)}
        return [one for one in settlements if one.delivery.receipt in late]


def foreign_message(topic: str, place: str, broker: str, body: bytes, headers: Mapping[str, str]) -> Message:
    """Return the message for something that is no CloudEvent: it keeps its body, and its type is empty (C11).

    place: names the message within its topic, in the same way for all its deliveries.
    """
    name, now, unknown = f"{topic}/{place}", datetime.now(UTC), "application/octet-stream"
    return Message(topic, body, id=name, type="", source=broker, time=now, content_type=unknown, headers=headers)


def receipt_of(delivery: Delivery) -> tuple[Any, ...]:
    """Return the receipt of a delivery.  Raises TypeError if it is no tuple, because another broker made it."""
    receipt = delivery.receipt
    if not isinstance(receipt, tuple):
        raise TypeError(f"delivery of message {delivery.message.id} has a receipt of another broker: {receipt!r}")
    return receipt


@asynccontextmanager
async def present(presence: Presence, *work: Coroutine[Any, Any, None], name: str) -> AsyncIterator[None]:
    """Let a member receive messages while the `with` block runs.  Then it leaves its group and releases them.

    presence: joins the group and leaves it.  name: of the tasks, for debugging.
    work: coroutines that run meanwhile as tasks, such as `ShareSubscription.watch`.
    """
    async with background_tasks(*work, presence.stay(), name=name):
        try:
            yield
        finally:
            presence.stopping = True
