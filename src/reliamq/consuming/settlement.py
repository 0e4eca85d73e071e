"""Tells the broker, in batches, what became of each delivery.

When a message is given up, its dead letter is stored before the message is acknowledged, on every broker (C5).  A
separate task stores dead letters, so that other settlements do not wait for a dead letter that cannot be stored.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Hashable, Sequence
from dataclasses import replace
from typing import Generic, TypeVar

import anyio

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

__all__ = ["Settler", "goes_back"]

T = TypeVar("T")

logger = logging.getLogger("reliamq.consuming")
DEAD_LETTER_SECONDS = 10.0
FEW_CHARACTERS = 200


def goes_back(conclusion: Disposition) -> bool:
    """Return whether the broker delivers the message again before the later messages of its key."""
    return isinstance(conclusion, Release) or (isinstance(conclusion, Retry) and conclusion.keep_order)


class Settler:
    """Collects the decisions about deliveries, and tells them to the broker in batches."""

    def __init__(
        self, subscription: Subscription, dead_letters: DeadLetters, holdings: InFlightSet, observer: Observer
    ) -> None:
        self._observer = observer
        self.finished = 0  # settled deliveries, except released ones
        self._buried: set[Hashable] = set()  # receipts in the next batch that are acknowledged as dead letters
        self._subscription, self._dead_letters, self._holdings = subscription, dead_letters, holdings
        self._settlements, self._given_up = Gathered[Settlement](), Gathered[DeadLettered]()
        self._pause = RetryDelay(first=0.2, ceiling=5.0)
        # Messages with a key that go back to the broker: in the next batch, and in the one that is on its way
        self._returns = self._returning = 0
        self._releases = 0  # in the next batch
        self._outage_log = OutageLog(logger)

    @property
    def returning(self) -> bool:
        """True while a message with a key is on its way back to the broker."""
        return bool(self._returns or self._returning)

    def add(self, conclusion: Disposition) -> None:
        """Add the decision about one delivery to the next batch."""
        if type(conclusion) is Ack:  # nearly all are
            self._settlements.add(conclusion)
        elif isinstance(conclusion, DeadLettered):
            self._given_up.add(conclusion)
        else:
            self._returns += _returns(conclusion)
            self._releases += isinstance(conclusion, Release)
            self._settlements.add(conclusion)

    async def run(self) -> None:
        """Tell the broker what becomes of each delivery, until cancelled."""
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(self._store_dead_letters)
            while True:
                # What a cancellation leaves unsettled is delivered again after its lease (C2)
                await self._settle(await self._settlements.take())

    async def _settle(self, settlements: list[Settlement]) -> None:
        what, buried, self._buried = f"{self._holdings.label}: {len(settlements)} settlements wait", self._buried, set()
        self._returning, self._returns = self._returns, 0
        releases = self._releases
        self._releases = 0
        late = await until_reached(lambda: self._subscription.settle(settlements), what, self._outage_log)
        acknowledged_late = [one.delivery.message.id for one in late if isinstance(one, Ack)]
        if acknowledged_late:
            logger.warning("lease lost before the acknowledgement, delivered again: %s", ", ".join(acknowledged_late))
            self._observer.lost_leases(len(acknowledged_late))
        elif any(isinstance(one, Ack) and one.delivery.receipt not in buried for one in settlements):
            self._observer.made_progress()
        self._returning = 0
        self.finished += len(settlements) - releases
        self._holdings.remove(settlements)

    async def _store_dead_letters(self) -> None:
        while True:
            given_up = await self._given_up.take()
            try:
                outcomes: Sequence[Outcome] = await self._dead_letters.add(
                    [one.record for one in given_up], deadline=time.monotonic() + DEAD_LETTER_SECONDS
                )
            except BrokerUnavailable as error:
                logger.error("%d dead letters wait, their originals stay unacknowledged: %s", len(given_up), error)
                self._try_later(given_up)
            else:
                self._conclude(given_up, outcomes)

    def _conclude(self, given_up: Sequence[DeadLettered], outcomes: Sequence[Outcome]) -> None:
        """Acknowledge the messages whose dead letters were stored, and have the other dead letters stored later."""
        again: list[DeadLettered] = []
        for one, outcome in zip(given_up, outcomes, strict=True):
            if isinstance(outcome, Confirmation):
                self._buried.add(one.delivery.receipt)
                self.add(Ack(one.delivery))
            else:
                refused = isinstance(outcome, Rejection) and outcome.reason.judges_message
                again.append(_in_few_words(one) if refused else one)
                logger.error("dead letter %s not stored, original kept: %s", one.record.message.id, outcome.detail)
        if again:
            self._try_later(again)
        else:
            self._pause.reset()

    def _try_later(self, given_up: Sequence[DeadLettered]) -> None:
        """Try again to store dead letters, after a pause."""
        # Each has a timer, so that other dead letters do not wait for it
        seconds = self._pause.longer()
        for one in given_up:
            if self._subscription.may_start(one.delivery):
                asyncio.get_running_loop().call_later(seconds, self._given_up.add, one)
            else:  # the message belongs to another member, which decides anew
                self.add(Release(one.delivery))


class Gathered(Generic[T]):
    """Collects items for the next batch while the current batch is on its way."""

    def __init__(self) -> None:
        self._items: list[T] = []
        self._some = asyncio.Event()

    def add(self, item: T) -> None:
        if not self._items:
            self._some.set()
        self._items.append(item)

    async def take(self) -> list[T]:
        """Wait until there is an item, then remove and return all items."""
        await self._some.wait()
        self._some.clear()
        items, self._items = self._items, []
        return items


def _returns(settlement: Settlement) -> bool:
    return settlement.delivery.message.key is not None and goes_back(settlement)


def _in_few_words(one: DeadLettered) -> DeadLettered:
    """Return a dead letter that the broker rejected, with a shorter reason and no traceback."""
    # With them the broker rejected it, although it had taken the message itself
    reason = one.record.reason[:FEW_CHARACTERS].encode("ascii", "backslashreplace").decode()
    return replace(one, record=replace(one.record, reason=reason, traceback=""))
