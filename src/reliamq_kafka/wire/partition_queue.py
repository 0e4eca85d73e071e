"""Sends records to a partition one batch at a time, so that their order survives every failure (P5).

If the broker rejects a batch because of a record in it, the queue bisects the batch to find the offending records, and
stores the others. Each record gets its outcome as soon as it is known, even if the caller has stopped waiting.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from typing import Protocol

from reliamq.parts.chains import Place, fail, held_back, is_behind
from reliamq.parts.closing import CLOSE_SECONDS
from reliamq.runtime.backoff import RetryDelay
from reliamq.runtime.tasks import run_shielded
from reliamq.spi import Confirmation, InDoubt, Message, Outcome, Rejection, RejectionReason
from reliamq_kafka.settings import KafkaSettings
from reliamq_kafka.wire.consumers import bounded
from reliamq_kafka.wire.errors import BatchState, classify_error
from reliamq_kafka.wire.private.producer import Batch
from reliamq_kafka.wire.producers import ProducerManager
from reliamq_kafka.wire.records import Headers, headers_of, plain_headers_of

__all__ = [
    "MAX_BATCH_BYTES",
    "AddressedRecord",
    "BatchSender",
    "PartitionQueue",
    "PartitionQueues",
    "PendingRecord",
    "RecordWriter",
    "is_final",
    "outcomes_of",
    "wait_for_outcomes",
]

ATTEMPTS = 8
"""How many times a batch is sent if it fails for a reason unrelated to its records."""
MAX_BATCH_BYTES = 512 * 1024
"""The maximum size of a batch that is passed to the producer."""
CODECS = {"none": 0, "gzip": 1, "snappy": 2, "lz4": 3, "zstd": 4}
"""The number of each compression codec in the attributes of a record batch."""
NO_TIMESTAMP = -1
RECORD_LEVEL_REASONS = frozenset({RejectionReason.TOO_LARGE, RejectionReason.INVALID})
"""Rejections that a single record can cause. Any other rejection applies to all records for the topic."""


class PendingRecord:
    """A record that is being sent, and its outcome.

    Attributes:
        value: The record's value, or None for a tombstone.
        headers: The record's headers, or the message from which to build them when the record is added to a batch.
            Keeping headers for thousands of queued records would trigger frequent full garbage collections.
        outcome: None until the outcome is known.
        resolved_at: The monotonic time at which the outcome became known.
        place: The record's position among those with the same key in one chained `send` call.
        sent_at: When the record was passed to the producer, in Unix milliseconds, or 0 if it is still queued. A retry
            keeps this timestamp, so that the record fits into the same batch again.
        queue: The queue that sends the record.
    """

    __slots__ = ("headers", "key", "message_id", "outcome", "place", "queue", "resolved_at", "sent_at", "value")

    def __init__(self, message_id: str, key: bytes | None, value: bytes | None, headers: Headers | Message) -> None:
        self.message_id = message_id
        self.key = key
        self.value = value
        self.headers = headers
        self.outcome: Outcome | None = None
        self.resolved_at = 0.0
        self.place: Place | None = None
        self.sent_at = 0
        self.queue: PartitionQueue

    def fail(self, outcome: Rejection | InDoubt) -> None:
        """Set the outcome of a record that is not confirmed."""
        self.outcome = outcome
        self.resolved_at = time.monotonic()
        fail(self.place)  # holds back the later messages with the same key in this call

    def join_chain(self, place: Place | None) -> None:
        """Set the record's position among those with the same key in the caller's batch. None means it has no key."""
        # A caller may resend a message while its record from an earlier call is still in flight.
        self.place = place
        if self.outcome is not None and not isinstance(self.outcome, Confirmation):
            fail(place)

    def expire(self) -> Rejection | InDoubt:
        """Return the outcome of a record whose deadline has passed. If it is still queued, withdraw it."""
        if self.sent_at:
            return InDoubt(self.message_id, "Kafka has not confirmed it by the deadline; the producer is still trying")

        self.queue.withdraw(self)
        detail = "not sent: an earlier batch to its partition is not confirmed yet (too few replicas, or no leader)"
        return Rejection(self.message_id, RejectionReason.UNAVAILABLE, detail)


async def wait_for_outcomes(records: Iterable[PendingRecord], deadline: float) -> bool:
    """Wait until all records have an outcome or the monotonic deadline passes, and return whether they all have one."""
    try:  # if this is cancelled, the records are still sent
        async with asyncio.timeout(max(0.0, deadline - time.monotonic())):
            for record in records:
                while record.outcome is None:
                    await record.queue.outcomes_changed.wait()
    except TimeoutError:
        return False
    return True


async def outcomes_of(records: Sequence[PendingRecord], deadline: float) -> Sequence[Outcome]:
    """Wait for outcomes until the monotonic deadline at most, and return one for each record."""
    await wait_for_outcomes(records, deadline)
    return [record.outcome or record.expire() for record in records]


class BatchSender(Protocol):
    """Sends batches with a producer that can be replaced."""

    generation: int  # incremented for each new producer

    async def deliver(self, batch: Batch, topic: str, partition: int) -> int:
        """Send a batch, and return its base offset, or -1 if that is unknown. Raises aiokafka's exceptions."""
        ...

    async def replace(self, generation: int) -> None:
        """Replace the producer of this generation, unless it was already replaced or a new one cannot connect."""
        ...


class PartitionQueue:
    """Sends records to one partition, in order.

    Args:
        sender: Sends the batches.
        topic: The topic.
        partition: The number of the partition.
        max_batch_bytes: The maximum size of a batch before compression.
        compression: The name of the compression codec.
        omit_timestamps: Send no timestamps, so that a wrong clock cannot get records rejected.
        plain: Send no CloudEvents attributes.
    """

    def __init__(
        self,
        sender: BatchSender,
        topic: str,
        partition: int,
        max_batch_bytes: int,
        *,
        compression: str = "none",
        omit_timestamps: bool = False,
        plain: bool = False,
    ) -> None:
        self._sender = sender
        self.topic = topic
        self._partition = partition
        self._max_batch_bytes = max_batch_bytes
        self._codec = CODECS[compression]
        self._omit_timestamps = omit_timestamps
        self._headers_of = plain_headers_of if plain else headers_of
        self._waiting: deque[PendingRecord] = deque()
        self._task: asyncio.Task[None] | None = None  # the only task that sends
        self._closed = False
        self.outcomes_changed = asyncio.Event()  # replaced by a new event each time it is set

    def add(self, records: Sequence[PendingRecord]) -> None:
        """Append records to the queue, without waiting for them to be sent."""
        for record in records:
            record.queue = self
        if self._closed:
            self._reject_unsent(records, "not sent: the producer is closed")
            return

        self._waiting.extend(records)
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._drain(), name=f"to {self.topic}/{self._partition}")

    def withdraw(self, record: PendingRecord) -> None:
        """Remove a record that is still queued, so that it is never sent."""
        self._waiting.remove(record)

    def cancel(self) -> asyncio.Task[None] | None:
        """Stop permanently, and return the task to wait for, if any."""
        self._closed = True
        self._reject_waiting()
        if self._task is not None:
            self._task.cancel()  # records that the producer already has may still be stored
        return self._task

    async def _drain(self) -> None:
        while self._waiting:
            packed: list[PendingRecord] = []
            try:
                batch = self._pack(packed)
                if packed:
                    await self._deliver(batch, packed)
            except Exception as error:  # such as a failure to create a producer; callers must not wait forever
                self._mark_in_doubt([record for record in packed if record.outcome is None], error)

    def _pack(self, packed: list[PendingRecord]) -> Batch:
        """Build the next batch, moving its records from the queue to `packed`."""
        batch = Batch(self._max_batch_bytes, self._codec)
        now = int(time.time() * 1000)
        waiting = self._waiting
        while waiting:
            record = waiting[0]
            if record.place is not None and is_behind(record.place):
                self._fail(waiting.popleft(), held_back(record.message_id))
                continue

            try:  # the first record always fits, because the broker decides whether it is too large
                fits = self._put(batch, record, now)
            except Exception as error:  # its key, value or headers may be anything
                detail = f"cannot be encoded as a Kafka record: {error}"
                self._fail(waiting.popleft(), Rejection(record.message_id, RejectionReason.INVALID, detail, error))
                return self._repack(packed)  # the failed record may have left bytes in the batch
            if not fits:
                break

            packed.append(waiting.popleft())
            record.sent_at = now
        return batch

    def _repack(self, records: Sequence[PendingRecord]) -> Batch:
        """Build a new batch from records that have shared a batch before."""
        batch = Batch(self._max_batch_bytes, self._codec)
        for record in records:
            if not self._put(batch, record, record.sent_at):  # it would be confirmed with the others, but not stored
                raise RuntimeError(f"{record.message_id} no longer fits into the batch that it fitted into before")
        return batch

    def _put(self, batch: Batch, record: PendingRecord, timestamp: int) -> bool:
        headers = self._headers_of(record.headers) if isinstance(record.headers, Message) else record.headers
        return batch.put(NO_TIMESTAMP if self._omit_timestamps else timestamp, record.key, record.value, headers)

    async def _deliver(self, batch: Batch, records: Sequence[PendingRecord]) -> None:
        backoff = RetryDelay(first=0.1, ceiling=0.8)
        for attempt in range(1, ATTEMPTS + 1):
            generation = self._sender.generation
            try:
                base_offset = await self._sender.deliver(batch, self.topic, self._partition)
            except Exception as error:
                result = classify_error(error)
                if result is BatchState.IN_DOUBT:
                    self._mark_in_doubt(records, error)
                await self._sender.replace(generation)  # the producer's sequence numbers for the partition are broken
                if result is BatchState.IN_DOUBT:
                    return
                if isinstance(result, RejectionReason):
                    await self._reject_or_split(records, result, error)
                    return
            else:
                self._confirm(records, base_offset)
                return

            if attempt == ATTEMPTS:
                break
            await asyncio.sleep(backoff.longer())
            batch = self._repack(records)

        self._reject_unsent(records, f"not stored in {ATTEMPTS} attempts")
        self._reject_waiting()

    def _confirm(self, records: Sequence[PendingRecord], base_offset: int) -> None:
        """Confirm stored records. `base_offset` is -1 if the broker dropped the batch as a duplicate."""
        prefix = f"{self._partition}/"
        now = time.monotonic()
        for offset, record in enumerate(records, base_offset):
            record.outcome = Confirmation(record.message_id, f"{prefix}{offset}" if base_offset >= 0 else None)
            record.resolved_at = now
        self._notify()

    def _fail(self, record: PendingRecord, outcome: Rejection | InDoubt) -> None:
        record.fail(outcome)
        self._notify()

    def _notify(self) -> None:
        """Wake the callers that wait for outcomes."""
        self.outcomes_changed.set()
        self.outcomes_changed = asyncio.Event()

    def _mark_in_doubt(self, records: Sequence[PendingRecord], error: Exception) -> None:
        """Mark these records as in doubt, and reject the records that are queued behind them."""
        # Otherwise a queued record could be stored before an earlier record that its caller resends.
        for record in records:
            self._fail(record, InDoubt(record.message_id, f"Kafka may have stored it: {error!r}", error))
        self._reject_waiting()

    def _reject_waiting(self) -> None:
        behind = [*self._waiting]
        self._waiting.clear()
        self._reject_unsent(behind, "not sent: an earlier batch to its partition failed or is in doubt")

    def _reject_unsent(self, records: Sequence[PendingRecord], detail: str) -> None:
        for record in records:
            self._fail(record, Rejection(record.message_id, RejectionReason.UNAVAILABLE, detail))

    async def _reject_or_split(
        self, records: Sequence[PendingRecord], reason: RejectionReason, error: Exception
    ) -> None:
        """Reject the records of a refused batch. If a single record may be the cause, bisect the batch to find it."""
        if len(records) > 1 and reason in RECORD_LEVEL_REASONS:
            first = records[: len(records) // 2]
            second = records[len(records) // 2 :]
            self._waiting.extendleft(reversed(second))
            await self._deliver(self._repack(first), first)
            return

        for record in records:
            refused = Rejection(record.message_id, reason, f"Kafka refused it: {error}", error)
            self._fail(record, held_back(record.message_id) if is_behind(record.place) else refused)


class PartitionQueues:
    """Keeps a queue for each partition. Records for the topics in `plain` get no CloudEvents attributes."""

    def __init__(
        self,
        sender: BatchSender,
        *,
        compression: str = "none",
        omit_timestamps: bool = False,
        plain: Collection[str] = (),
    ) -> None:
        self._sender = sender
        self._compression = compression
        self._omit_timestamps = omit_timestamps
        self._plain = plain
        self._queues: dict[tuple[str, int], PartitionQueue] = {}

    def to(self, topic: str, partition: int, max_batch_bytes: int = MAX_BATCH_BYTES) -> PartitionQueue:
        """Return a partition's queue. `max_batch_bytes` is the topic's `max.message.bytes`."""
        queue = self._queues.get((topic, partition))
        if queue is None:
            limit = min(max_batch_bytes, MAX_BATCH_BYTES)
            queue = PartitionQueue(
                self._sender,
                topic,
                partition,
                limit,
                compression=self._compression,
                omit_timestamps=self._omit_timestamps,
                plain=topic in self._plain,
            )
            self._queues[topic, partition] = queue
        return queue

    async def aclose(self) -> None:
        """Stop all queues, with a timeout. Records in flight may still be stored."""
        tasks = {task for queue in self._queues.values() if (task := queue.cancel()) is not None}
        if tasks:
            await asyncio.wait(tasks, timeout=CLOSE_SECONDS)


@dataclass(frozen=True, slots=True)
class AddressedRecord:
    """A record with its destination."""

    topic: str
    partition: int
    record: PendingRecord
    max_batch_bytes: int = MAX_BATCH_BYTES  # the topic's `max.message.bytes`


class RecordWriter:
    """Writes raw records to given partitions of any topic. It connects on first use.

    With `omit_timestamps` it sends no timestamps, so that a wrong clock cannot get records rejected.
    """

    def __init__(self, settings: KafkaSettings, *, omit_timestamps: bool = False) -> None:
        self._settings = settings
        self._producers = ProducerManager(settings)
        self._queues = PartitionQueues(self._producers, omit_timestamps=omit_timestamps)
        self._connecting = asyncio.Lock()

    async def send(self, batch: Sequence[AddressedRecord], *, deadline: float) -> Sequence[Outcome]:
        """Send records, and return one outcome for each, in input order.

        If the call is cancelled, any of the records may be stored.

        Args:
            batch: The records.
            deadline: When to stop waiting, in seconds on the monotonic clock.

        Raises:
            BrokerUnavailable: No record could be sent.
            NotPermitted: The user may not produce.
        """
        if not batch:
            return ()

        async with bounded(self._settings, "connecting", deadline - time.monotonic()), self._connecting:
            if not self._producers.is_connected:
                await self._producers.start()

        for addressed in batch:
            self._queues.to(addressed.topic, addressed.partition, addressed.max_batch_bytes).add([addressed.record])
        return await outcomes_of([addressed.record for addressed in batch], deadline)

    async def aclose(self) -> None:
        """Close with a timeout, even in a cancelled task. Records in flight may still be stored."""
        try:
            await run_shielded(self._queues.aclose())
        finally:
            if self._producers.is_connected:
                await self._producers.stop()


def is_final(outcome: Outcome | None) -> bool:
    """Return whether an outcome is final: the record is stored, or was rejected because of the message itself."""
    return isinstance(outcome, Confirmation) or (isinstance(outcome, Rejection) and outcome.reason.judges_message)
