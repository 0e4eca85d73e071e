"""Consumes the delay topic, in the consumer group that all processes share.

Each partition's records are forwarded in order, from the committed offset on. An offset is committed only when the
records before it are stored at their next destination. A fetched record stays in memory until it is due, and its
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
from aiokafka import ConsumerRecord, TopicPartition
from aiokafka.coordinator.assignors.roundrobin import RoundRobinPartitionAssignor
from aiokafka.structs import OffsetAndMetadata

from reliamq.parts.closing import close_in_time
from reliamq.parts.data_loss import report_data_loss
from reliamq.spi import BrokerUnavailable
from reliamq_kafka.delays.forwarder import Forwarder
from reliamq_kafka.delays.state import due_at
from reliamq_kafka.settings import KafkaSettings
from reliamq_kafka.wire.admin import Admin, Log
from reliamq_kafka.wire.anchors import Anchor
from reliamq_kafka.wire.consumers import TIMEOUT_SECONDS, bounded
from reliamq_kafka.wire.divergence import anchor_before, find_divergence
from reliamq_kafka.wire.group_consumers import create_group_consumer, fetch, join_group, leave, pause_and_resume
from reliamq_kafka.wire.private.consumer import Consumer, CoordinatorReconnected
from reliamq_kafka.wire.private.coordinator import coordinator_connection
from reliamq_kafka.wire.progress import PartitionProgress, anchor_of, encode
from reliamq_kafka.wire.truncation import TruncationDetector

__all__ = ["DelayConsumer", "open_delay_consumer", "resume_offset"]

logger = logging.getLogger("reliamq.kafka")
POLL_SECONDS = 1.0
METADATA_RETRY_SECONDS = 2.0
MIN_POLL_SECONDS = 0.005
REVOKE_FRACTION = 0.8
"""The fraction of the rebalance timeout for records that are being forwarded. The rest is for rejoining."""


class DelayConsumer(aiokafka.ConsumerRebalanceListener):  # type: ignore[misc]  # the client has no types
    """Fetches delayed records and forwards them when they are due. After an exception, open a new one."""

    def __init__(
        self, consumer: Consumer, admin: Admin, settings: KafkaSettings, name: str, forwarder: Forwarder
    ) -> None:
        self._consumer = consumer
        self._admin = admin
        self._settings = settings
        self._name = name
        self._forwarder = forwarder
        self._assigned: Collection[TopicPartition] = ()  # only those that are not restored yet
        self._restore_at = 0.0
        self._buffers: dict[int, deque[ConsumerRecord]] = {}
        self._forwarding = asyncio.Lock()
        self._detector = TruncationDetector(admin, name)
        self._coordinator_connection: object = None

    def guard_against_rollback(self) -> None:
        """Make polling fail if the logs or offsets may have been rolled back. Call this after joining the group."""
        self._coordinator_connection = coordinator_connection(self._consumer)
        self._consumer.commit_connection = lambda: self._coordinator_connection
        self._consumer.screen = self._detector.screen

    def _check_for_rollback(self) -> None:
        if diverged := sorted(self._detector.diverged()):
            raise BrokerUnavailable(self._settings.url, f"{self._name}: partitions {diverged} were truncated")
        if coordinator_connection(self._consumer) is not self._coordinator_connection:
            raise self._disconnected()

    def _disconnected(self) -> BrokerUnavailable:
        return BrokerUnavailable(self._settings.url, f"{self._name}: lost the connection to the group coordinator")

    async def poll(self) -> None:
        """Fetch records for up to a second, and forward those that are due.

        Only one task may call this. After a cancellation the consumer must be closed, and some records may be
        forwarded again.

        Raises:
            BrokerUnavailable: Forwarding or committing failed, or the cluster may have been rolled back.
            KafkaError: Fetching failed.
        """
        if self._assigned and time.monotonic() >= self._restore_at:
            await self._restore()

        pause_and_resume(self._consumer, self._name, {number: not buffer for number, buffer in self._buffers.items()})
        fetched = await fetch(self._consumer, self._settings, self._name, self._until_due())
        for part, records in fetched.items():
            if part.partition in self._buffers:  # otherwise it is not restored yet, and these are fetched again
                self._buffers[part.partition].extend(records)

        self._check_for_rollback()
        await self._forward_due()

    def _until_due(self) -> float:
        heads = [due_at(number, buffer[0].timestamp) for number, buffer in self._buffers.items() if buffer]
        return min(POLL_SECONDS, max(MIN_POLL_SECONDS, min(heads, default=float("inf")) - time.time()))

    # --- forwarding ------------------------------------------------------------------------------------------------

    async def _forward_due(self) -> None:
        """Forward the records that are due, and then commit the offsets after them."""
        async with self._forwarding:
            now = time.time()
            due = [record for number, buffer in self._buffers.items() for record in _due(number, buffer, now)]
            if not due:
                return

            stored = await self._forwarder.forward(due, now)
            ends: dict[TopicPartition, int] = {}
            blocked: set[int] = set()
            for record, done in zip(due, stored, strict=True):
                if not done:
                    blocked.add(record.partition)
                if record.partition not in blocked:
                    ends[TopicPartition(self._name, record.partition)] = record.offset + 1

            if ends:
                await self._commit(ends)
            if blocked:
                raise BrokerUnavailable(self._settings.url, f"{self._name}: some records could not be forwarded")

            for part, end in ends.items():
                buffer = self._buffers.get(part.partition)
                while buffer and buffer[0].offset < end:
                    buffer.popleft()

    async def _commit(self, ends: Mapping[TopicPartition, int]) -> None:
        offsets = {
            part: OffsetAndMetadata(
                end, encode(PartitionProgress(end, end, end, anchor=self._detector.anchor(part.partition)))
            )
            for part, end in ends.items()
        }
        # aiokafka retries a commit indefinitely. After the timeout, the commit may still have been stored.
        async with bounded(self._settings, f"committing {self._name}", self._settings.request_timeout_seconds):
            try:
                await self._consumer.commit(offsets)
            except CoordinatorReconnected as error:
                raise self._disconnected() from error

    # --- rebalancing -----------------------------------------------------------------------------------------------

    async def on_partitions_revoked(self, revoked: Collection[TopicPartition]) -> None:
        """Wait, with a timeout, until the records being forwarded are committed, so the next owner repeats none."""
        self._assigned = ()
        with suppress(TimeoutError):
            async with asyncio.timeout(self._settings.rebalance_timeout_seconds * REVOKE_FRACTION):
                async with self._forwarding:
                    pass
        self._buffers = {}

    async def on_partitions_assigned(self, assigned: Collection[TopicPartition]) -> None:
        """Record the new assignment for `poll`."""
        # The partitions are opened there, because this callback blocks heartbeats. They are paused until then, because
        # requests about a log queue behind a fetch on the same connection.
        self._consumer.pause(*assigned)
        self._assigned = tuple(assigned)
        self._restore_at = 0.0

    async def _restore(self) -> None:
        """Seek each newly assigned partition to its committed offset."""
        assigned = self._assigned
        async with bounded(self._settings, f"restoring {self._name}"):
            online = await self._admin.online_partitions(self._name) & {part.partition for part in assigned}
            commits = await self._admin.commits(self._name, self._name, list(online), stable=True)
            logs = await self._admin.logs(self._name, online)
            starts = {log.partition: await self._start_in(log, *commits.get(log.partition, (0, ""))) for log in logs}
        if self._assigned is not assigned:  # another rebalance has begun
            return

        for number, (offset, anchor) in starts.items():
            self._consumer.seek(TopicPartition(self._name, number), offset)
            self._detector.follow(number, anchor)
            self._buffers[number] = deque()

        # Partitions without a leader are retried later.
        self._assigned = tuple(part for part in assigned if part.partition not in starts)
        self._restore_at = time.monotonic() + METADATA_RETRY_SECONDS

    async def _start_in(self, log: Log, committed: int, metadata: str) -> tuple[int, Anchor | None]:
        """Return the offset of the first record in a partition that has not been forwarded, and its anchor."""
        divergence = await find_divergence(self._admin, log, anchor_of(committed, metadata))
        if divergence is not None:
            evidence = f"partition {log.partition}, which holds long retries, was truncated at {divergence.offset}"
            report_data_loss(logger, f"topic '{self._name}'", evidence, since=None)
            committed = min(committed, divergence.offset)

        offset = resume_offset(committed, log.first, log.end)
        return offset, await anchor_before(self._admin, log, offset)


def resume_offset(committed: int, first: int, end: int) -> int:
    """Return the offset of the first record in a partition that has not been forwarded.

    Args:
        committed: The group's committed offset.
        first: The log start offset.
        end: The high watermark.
    """
    # A commit past the end means that the log was truncated or replaced. Forward all of it, possibly with duplicates.
    return first if committed > end else max(committed, first)


def _due(number: int, buffer: deque[ConsumerRecord], now: float) -> list[ConsumerRecord]:
    return list(takewhile(lambda record: due_at(number, record.timestamp) <= now, buffer))


@asynccontextmanager
async def open_delay_consumer(
    admin: Admin, settings: KafkaSettings, name: str, forwarder: Forwarder
) -> AsyncIterator[DelayConsumer]:
    """Join the consumer group of the delay topic for the duration of the block. Both are called `name`.

    Raises:
        BrokerUnavailable: The group could not be joined.
    """
    consumer = create_group_consumer(admin, settings, name, RoundRobinPartitionAssignor)
    delay_consumer = DelayConsumer(consumer, admin, settings, name, forwarder)
    try:
        async with bounded(settings, f"joining {name}", 2 * TIMEOUT_SECONDS):
            await join_group(consumer, name, delay_consumer)
        delay_consumer.guard_against_rollback()
        yield delay_consumer
    finally:
        await close_in_time(leave(consumer), f"the consumer in group {name}")
