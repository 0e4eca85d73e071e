"""Sends acknowledgements, retries and releases to the broker, in batches.

On every broker, a dead letter is stored before its message is acknowledged (C5). A separate task stores dead letters,
so that other settlements do not wait for one that cannot be stored. The `on_dead_letter` hooks run in between.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Hashable, Sequence
from dataclasses import replace

import anyio
from anyio.abc import TaskGroup

from reliamq.consuming.dead_letter_hooks import HookRunner
from reliamq.consuming.failure_log import report_dead_letter
from reliamq.consuming.in_flight import InFlightSet
from reliamq.consuming.observer import Observer
from reliamq.consuming.retry import DeadLettered, Disposition
from reliamq.parts.pause import until_reached
from reliamq.runtime.backoff import RetryDelay
from reliamq.runtime.outage_log import OutageLog
from reliamq.spi import (
    Ack,
    BrokerUnavailable,
    Confirmation,
    DeadLetters,
    Outcome,
    Rejection,
    Release,
    Retry,
    Settlement,
    Subscription,
)

__all__ = ["Settler", "is_requeued"]


logger = logging.getLogger("reliamq.consuming")
DEAD_LETTER_TIMEOUT_SECONDS = 10.0
SHORT_REASON_CHARACTERS = 200


def is_requeued(disposition: Disposition) -> bool:
    """Return whether the broker redelivers the message ahead of later messages with its key."""
    return isinstance(disposition, Release) or (isinstance(disposition, Retry) and disposition.keep_order)


class Settler:
    """Collects the dispositions of deliveries, and sends them to the broker in batches.

    Attributes:
        finished: How many deliveries were settled, not counting released ones.
        on_requeue: Called when a message with a key starts on its way back to the broker.
    """

    def __init__(
        self,
        subscription: Subscription,
        dead_letters: DeadLetters,
        in_flight: InFlightSet,
        observer: Observer,
        hooks: HookRunner,
    ) -> None:
        self._subscription = subscription
        self._dead_letters = dead_letters
        self._in_flight = in_flight
        self._observer = observer
        self._hooks = hooks
        self._retry_delay = RetryDelay(first=0.2, ceiling=5.0)
        self._outage_log = OutageLog(logger)
        self.finished = 0
        self.on_requeue: Callable[[], None] = lambda: None

        self._settlements = _Buffer[Settlement]()
        self._dead_lettered = _Buffer[DeadLettered]()

        # About the next batch
        self._dead_receipts: set[Hashable] = set()  # acknowledged because their dead letters are stored
        self._releases = 0
        self._requeues_buffered = 0  # only messages with a key

        self._requeues_sending = 0  # the same, in the batch that is being sent

    @property
    def is_requeuing(self) -> bool:
        """True while a message with a key is on its way back to the broker."""
        return bool(self._requeues_buffered or self._requeues_sending)

    def add(self, disposition: Disposition) -> None:
        """Add the disposition of one delivery to the next batch."""
        if type(disposition) is Ack:  # the common case
            self._settlements.add(disposition)
        elif isinstance(disposition, DeadLettered):
            self._dead_lettered.add(disposition)
        else:
            if _is_requeued_with_key(disposition):
                self._requeues_buffered += 1
                self.on_requeue()
            self._releases += isinstance(disposition, Release)
            self._settlements.add(disposition)

    async def run(self) -> None:
        """Send settlements and store dead letters, until cancelled."""
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(self._store_dead_letters, tasks)
            while True:
                # Messages that a cancellation leaves unsettled are redelivered after their lease (C2)
                await self._settle(await self._settlements.take())

    async def _settle(self, settlements: list[Settlement]) -> None:
        dead_receipts = self._dead_receipts
        releases = self._releases
        self._requeues_sending = self._requeues_buffered
        self._dead_receipts = set()
        self._releases = 0
        self._requeues_buffered = 0

        what = f"{self._in_flight.label}: cannot settle {len(settlements)} messages"
        late = await until_reached(lambda: self._subscription.settle(settlements), what, self._outage_log)

        late_acks = [settlement.delivery.message.id for settlement in late if isinstance(settlement, Ack)]
        if late_acks:
            logger.warning("lease lost before the acknowledgement, delivered again: %s", ", ".join(late_acks))
            self._observer.lost_leases(len(late_acks))
        elif any(isinstance(sent, Ack) and sent.delivery.receipt not in dead_receipts for sent in settlements):
            self._observer.made_progress()

        self._requeues_sending = 0
        self.finished += len(settlements) - releases
        self._in_flight.remove(settlements)

    async def _store_dead_letters(self, tasks: TaskGroup) -> None:
        while True:
            batch = await self._dead_lettered.take()
            try:
                outcomes: Sequence[Outcome] = await self._dead_letters.add(
                    [dead.record for dead in batch], deadline=time.monotonic() + DEAD_LETTER_TIMEOUT_SECONDS
                )
            except BrokerUnavailable as error:
                logger.error("cannot store %d dead letters; their messages stay unacknowledged: %s", len(batch), error)
                self._retry_later(batch)
            else:
                self._finish_stored(batch, outcomes, tasks)

    def _finish_stored(self, batch: Sequence[DeadLettered], outcomes: Sequence[Outcome], tasks: TaskGroup) -> None:
        """Report and acknowledge the messages whose dead letters were stored, and retry the others later."""
        failed: list[DeadLettered] = []
        for dead, outcome in zip(batch, outcomes, strict=True):
            if isinstance(outcome, Confirmation):
                dead.context.run(report_dead_letter, dead)
                if self._hooks:
                    tasks.start_soon(self._acknowledge_after_hooks, dead)
                else:
                    self._acknowledge(dead)
            else:
                is_rejected = isinstance(outcome, Rejection) and outcome.reason.judges_message
                failed.append(_shorten(dead) if is_rejected else dead)
                logger.error("dead letter %s not stored, original kept: %s", dead.record.message.id, outcome.detail)

        if failed:
            self._retry_later(failed)
        else:
            self._retry_delay.reset()

    async def _acknowledge_after_hooks(self, dead: DeadLettered) -> None:
        await self._hooks.run(dead)
        self._acknowledge(dead)

    def _acknowledge(self, dead: DeadLettered) -> None:
        self._dead_receipts.add(dead.delivery.receipt)
        self.add(Ack(dead.delivery))

    def _retry_later(self, batch: Sequence[DeadLettered]) -> None:
        # Each dead letter gets its own timer, so that others do not wait for it
        seconds = self._retry_delay.longer()
        for dead in batch:
            if self._subscription.may_start(dead.delivery):
                asyncio.get_running_loop().call_later(seconds, self._dead_lettered.add, dead)
            else:  # another consumer now owns the message, and decides again
                self.add(Release(dead.delivery))


class _Buffer[T]:
    """Collects items for the next batch while the current batch is being sent."""

    def __init__(self) -> None:
        self._items: list[T] = []
        self._has_items = asyncio.Event()

    def add(self, item: T) -> None:
        if not self._items:
            self._has_items.set()
        self._items.append(item)

    async def take(self) -> list[T]:
        """Wait until there is an item, then remove and return all items."""
        await self._has_items.wait()
        self._has_items.clear()

        items = self._items
        self._items = []
        return items


def _is_requeued_with_key(settlement: Settlement) -> bool:
    return settlement.delivery.message.key is not None and is_requeued(settlement)


def _shorten(dead: DeadLettered) -> DeadLettered:
    """Return a rejected dead letter with a short reason and no traceback."""
    # The broker accepted the message itself, so these additions must have caused the rejection
    reason = dead.record.reason[:SHORT_REASON_CHARACTERS].encode("ascii", "backslashreplace").decode()
    return replace(dead, record=replace(dead.record, reason=reason, traceback=""))
