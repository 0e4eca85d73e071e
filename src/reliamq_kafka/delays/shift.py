"""Moves delayed records as a member of the consumer group in which all processes share that work.

The records of a partition are moved in order, from the committed position of the group on.  The position is committed
only when the records before it are stored where they go next.  A fetched record stays in memory until it is due.  Its
partition is paused meanwhile, so that nothing is fetched twice.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import AsyncIterator, Collection
from contextlib import asynccontextmanager, suppress
from itertools import takewhile

import aiokafka
from aiokafka import AIOKafkaConsumer, ConsumerRecord, TopicPartition
from aiokafka.coordinator.assignors.roundrobin import RoundRobinPartitionAssignor

from reliamq.parts.closing import close_in_time
from reliamq.spi import BrokerUnavailable
from reliamq_kafka.delays.carrier import Carrier
from reliamq_kafka.delays.delayed import due_at
from reliamq_kafka.settings import KafkaSettings
from reliamq_kafka.wire.admin import Admin
from reliamq_kafka.wire.consumers import ANSWER_SECONDS, bounded, log_bounds
from reliamq_kafka.wire.members import fetch, fetch_only, join_group, leave, new_member

__all__ = ["Shift", "goes_on_at", "open_shift"]

POLL_SECONDS = 1.0
LOOK_SECONDS = 2.0
SHORTEST_POLL_SECONDS = 0.005
HANDOVER_PART = 0.8
"""The part of the rebalance timeout for a move that has begun; the rest is for joining."""


class Shift(aiokafka.ConsumerRebalanceListener):  # type: ignore[misc]  # the client has no types
    """Moves delayed records on when one of their waits is over.  After an exception, open another shift."""

    def __init__(
        self, consumer: AIOKafkaConsumer, admin: Admin, settings: KafkaSettings, name: str, carrier: Carrier
    ) -> None:
        self._consumer, self._admin, self._settings = consumer, admin, settings
        self._name, self._carrier = name, carrier
        self._assigned: Collection[TopicPartition] = ()  # and not restored yet
        self._restore_at = 0.0
        self._held: dict[int, deque[ConsumerRecord]] = {}
        self._moving = asyncio.Lock()

    async def work(self) -> None:
        """Fetch records for up to a second, and move those that are due.  Raises BrokerUnavailable, KafkaError."""
        # One task calls this.  After a cancellation, the shift must be closed, and some records may be moved once more
        if self._assigned and time.monotonic() >= self._restore_at:
            await self._restore()
        fetch_only(self._consumer, self._name, {number: not held for number, held in self._held.items()})
        fetched = await fetch(self._consumer, self._settings, self._name, self._until_due())
        for part, records in fetched.items():
            if part.partition in self._held:  # else it is not restored yet, and these are fetched again
                self._held[part.partition].extend(records)
        await self._move()

    def _until_due(self) -> float:
        heads = [due_at(number, held[0].timestamp) for number, held in self._held.items() if held]
        return min(POLL_SECONDS, max(SHORTEST_POLL_SECONDS, min(heads, default=float("inf")) - time.time()))

    # --- moving ----------------------------------------------------------------------------------------------------

    async def _move(self) -> None:
        """Move the records that are due, then commit the group's position behind them."""
        async with self._moving:
            now = time.time()
            due = [record for number, held in self._held.items() for record in _due(number, held, now)]
            if not due:
                return
            stored = await self._carrier.carry(due, now)
            ends: dict[TopicPartition, int] = {}
            stuck: set[int] = set()
            for record, done in zip(due, stored, strict=True):
                if not done:
                    stuck.add(record.partition)
                if record.partition not in stuck:
                    ends[TopicPartition(self._name, record.partition)] = record.offset + 1
            if ends:
                # The client repeats a commit without a deadline; once stopped, it may still have written it
                async with bounded(self._settings, f"committing {self._name}", self._settings.request_timeout_seconds):
                    await self._consumer.commit(ends)
            if stuck:
                raise BrokerUnavailable(self._settings.url, f"{self._name}: some records could not be moved")
            for part, end in ends.items():
                held = self._held.get(part.partition)
                while held and held[0].offset < end:
                    held.popleft()

    # --- partitions come and go ------------------------------------------------------------------------------------

    async def on_partitions_revoked(self, revoked: Collection[TopicPartition]) -> None:
        """Wait a limited time until a move that has begun is committed, so that no other member repeats it."""
        self._assigned = ()
        with suppress(TimeoutError):
            async with asyncio.timeout(self._settings.rebalance_timeout_seconds * HANDOVER_PART):
                async with self._moving:
                    pass
        self._held = {}

    async def on_partitions_assigned(self, assigned: Collection[TopicPartition]) -> None:
        """Remember the new partitions for :meth:`work`."""
        # They are opened there, because heartbeats wait for this callback.  Until then nothing is fetched, because the
        # broker answers questions about a log only after a fetch on the same connection
        self._consumer.pause(*assigned)
        self._assigned, self._restore_at = tuple(assigned), 0.0

    async def _restore(self) -> None:
        """Begin on each new partition at the offset that the group has committed there."""
        assigned = self._assigned
        async with bounded(self._settings, f"restoring {self._name}"):
            led = await self._admin.led(self._name) & {part.partition for part in assigned}
            moved = await self._admin.committed(self._name, self._name, list(led))
            bounds = await log_bounds(self._consumer, self._name, led)
        if self._assigned is not assigned:  # they changed hands meanwhile
            return
        for number in led:
            place = TopicPartition(self._name, number)
            self._consumer.seek(place, goes_on_at(moved.get(number, 0), *bounds[number]))
            self._held[number] = deque()
        # Partitions without a leader are tried again later
        self._assigned = tuple(part for part in assigned if part.partition not in led)
        self._restore_at = time.monotonic() + LOOK_SECONDS


def goes_on_at(moved: int, first: int, end: int) -> int:
    """Return the offset of the first record in a partition that was not moved yet.

    moved: the offset that the movers committed.  first, end: the log's first offset, and the one after its last.
    """
    # Beyond the end, the log was cut off or replaced: all its records are moved, some perhaps again
    return first if moved > end else max(moved, first)


def _due(number: int, held: deque[ConsumerRecord], now: float) -> list[ConsumerRecord]:
    return list(takewhile(lambda record: due_at(number, record.timestamp) <= now, held))


@asynccontextmanager
async def open_shift(admin: Admin, settings: KafkaSettings, name: str, carrier: Carrier) -> AsyncIterator[Shift]:
    """Join the group that moves records out of the topic of delays, for the block.  Raises BrokerUnavailable.

    name: of that topic, and of the group.
    """
    consumer = new_member(settings, name, RoundRobinPartitionAssignor)
    shift = Shift(consumer, admin, settings, name, carrier)
    try:
        async with bounded(settings, f"joining {name}", 2 * ANSWER_SECONDS):
            await join_group(consumer, name, shift)
        yield shift
    finally:
        await close_in_time(leave(consumer), f"the member of group {name}")
