"""Moves delayed records as a member of the consumer group in which all processes share that work.

The records of a partition are moved in order, from the committed position of the group on.  The position is committed
only when the records before it are stored where they go next.  A fetched record stays in memory until it is due.  Its
partition is paused meanwhile, so that nothing is fetched twice.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import deque
from collections.abc import AsyncIterator, Collection, Mapping
from contextlib import asynccontextmanager, suppress
from itertools import takewhile

import aiokafka
from aiokafka import AIOKafkaConsumer, ConsumerRecord, TopicPartition
from aiokafka.coordinator.assignors.roundrobin import RoundRobinPartitionAssignor
from aiokafka.structs import OffsetAndMetadata

from reliamq.parts.closing import close_in_time
from reliamq.parts.data_loss import report_data_loss
from reliamq.spi import BrokerUnavailable
from reliamq_kafka.delays.carrier import Carrier
from reliamq_kafka.delays.delayed import due_at
from reliamq_kafka.settings import KafkaSettings
from reliamq_kafka.wire.admin import Admin, Log
from reliamq_kafka.wire.anchors import Anchor
from reliamq_kafka.wire.consumers import ANSWER_SECONDS, bounded
from reliamq_kafka.wire.divergence import anchor_before, find_divergence
from reliamq_kafka.wire.fetch_guard import FetchGuard
from reliamq_kafka.wire.members import fetch, fetch_only, join_group, leave, new_member
from reliamq_kafka.wire.private import CoordinatorReconnected, commit_only_on, coordinator_connection, screen_fetches
from reliamq_kafka.wire.progress import Progress, anchor_of, encode

__all__ = ["Shift", "goes_on_at", "open_shift"]

logger = logging.getLogger("reliamq.kafka")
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
        self._guard = FetchGuard(admin, name)
        self._coordinator_connection: object = None

    def guard_against_rollback(self) -> None:
        """Make the shift end if its logs or offsets may have gone back in time. Call this after joining the group."""
        self._coordinator_connection = coordinator_connection(self._consumer)
        commit_only_on(self._consumer, lambda: self._coordinator_connection)
        screen_fetches(self._consumer, self._guard.screen)

    def _check_for_rollback(self) -> None:
        if diverged := sorted(self._guard.diverged()):
            raise BrokerUnavailable(self._settings.url, f"{self._name}: partitions {diverged} were truncated")
        if coordinator_connection(self._consumer) is not self._coordinator_connection:
            raise self._disconnected()

    def _disconnected(self) -> BrokerUnavailable:
        return BrokerUnavailable(self._settings.url, f"{self._name}: lost the connection to the group coordinator")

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
        self._check_for_rollback()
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
                await self._commit(ends)
            if stuck:
                raise BrokerUnavailable(self._settings.url, f"{self._name}: some records could not be moved")
            for part, end in ends.items():
                held = self._held.get(part.partition)
                while held and held[0].offset < end:
                    held.popleft()

    async def _commit(self, ends: Mapping[TopicPartition, int]) -> None:
        offsets = {
            part: OffsetAndMetadata(end, encode(Progress(end, end, end, anchor=self._guard.anchor(part.partition))))
            for part, end in ends.items()
        }
        # The client repeats a commit without a deadline; once stopped, it may still have written it
        async with bounded(self._settings, f"committing {self._name}", self._settings.request_timeout_seconds):
            try:
                await self._consumer.commit(offsets)
            except CoordinatorReconnected as error:
                raise self._disconnected() from error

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
        """Remember the new partitions for `work`."""
        # They are opened there, because heartbeats wait for this callback.  Until then nothing is fetched, because the
        # broker answers questions about a log only after a fetch on the same connection
        self._consumer.pause(*assigned)
        self._assigned, self._restore_at = tuple(assigned), 0.0

    async def _restore(self) -> None:
        """Begin on each new partition at the offset that the group has committed there."""
        assigned = self._assigned
        async with bounded(self._settings, f"restoring {self._name}"):
            led = await self._admin.led(self._name) & {part.partition for part in assigned}
            commits = await self._admin.commits(self._name, self._name, list(led))
            logs = await self._admin.logs(self._name, led)
            starts = {log.partition: await self._start_in(log, *commits.get(log.partition, (0, ""))) for log in logs}
        if self._assigned is not assigned:  # they changed hands meanwhile
            return
        for number, (offset, anchor) in starts.items():
            self._consumer.seek(TopicPartition(self._name, number), offset)
            self._guard.follow(number, anchor)
            self._held[number] = deque()
        # Partitions without a leader are tried again later
        self._assigned = tuple(part for part in assigned if part.partition not in starts)
        self._restore_at = time.monotonic() + LOOK_SECONDS

    async def _start_in(self, log: Log, moved: int, metadata: str) -> tuple[int, Anchor | None]:
        """Return the offset of the first record in a partition that was not moved yet, and its anchor."""
        divergence = await find_divergence(self._admin, log, anchor_of(moved, metadata))
        if divergence is not None:
            evidence = f"partition {log.partition}, which holds long retries, was truncated at {divergence.offset}"
            report_data_loss(logger, f"topic '{self._name}'", evidence, since=None)
            moved = min(moved, divergence.offset)

        offset = goes_on_at(moved, log.first, log.end)
        return offset, await anchor_before(self._admin, log, offset)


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
        shift.guard_against_rollback()
        yield shift
    finally:
        await close_in_time(leave(consumer), f"the member of group {name}")
