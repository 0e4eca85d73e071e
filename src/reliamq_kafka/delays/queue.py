"""Non-blocking retries with long delays (C6): a message waits in the delay topic, and then returns to its own topic.

The record is stored in the delay topic before the original is marked as finished. A crash in between may duplicate
the message, but never loses it. `DelayScheduler` returns it when it is due, and `reliamq_kafka.delays.state`
explains how a delay is split into tiers.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, aclosing, asynccontextmanager
from dataclasses import dataclass
from datetime import timedelta
from math import inf

from aiokafka.errors import KafkaError

from reliamq.parts.attempts import Attempts
from reliamq.runtime.tasks import background_tasks
from reliamq.spi import Confirmation, Outcome, Rejection, RejectionReason
from reliamq_kafka.catalog.internal_topics import DELAYS_TOPIC, create_delay_topic
from reliamq_kafka.catalog.topics import TopicCache
from reliamq_kafka.delays.scheduler import DelayScheduler
from reliamq_kafka.delays.state import initial_state, original_headers
from reliamq_kafka.settings import KafkaSettings
from reliamq_kafka.wire.admin import Admin
from reliamq_kafka.wire.consumers import bounded
from reliamq_kafka.wire.partition_queue import AddressedRecord, PendingRecord, RecordWriter
from reliamq_kafka.wire.records import Record
from reliamq_kafka.wire.shared_admin import shared_admin

__all__ = ["DelayQueue", "DelayedRetry", "open_delay_queue"]

ADDED_BYTES = 1024
"""An upper bound on the bytes that the batch header and the delay headers add to a record."""
HEADER_BYTES = 10
"""An upper bound on the encoding overhead of each header."""


@dataclass(frozen=True, slots=True)
class DelayedRetry:
    """A record to redeliver to `group` on `topic` after `delay`."""

    topic: str
    group: str
    record: Record
    attempts: Attempts  # including the current attempt
    delay: timedelta


class DelayQueue:
    """Stores the retries with long delays of all groups in the delay topic."""

    def __init__(
        self, settings: KafkaSettings, name: str, scheduler: DelayScheduler, writer: RecordWriter, stack: AsyncExitStack
    ) -> None:
        self._settings = settings
        self._name = name
        self._scheduler = scheduler
        self._writer = writer
        self._stack = stack
        self._admin: Admin | None = None
        self._topics: TopicCache
        self._partitions = 0  # of the delay topic; 0 if it may not exist
        self._preparing = asyncio.Lock()

    async def postpone(self, batch: Sequence[DelayedRetry], *, deadline: float) -> Sequence[Outcome]:
        """Store records for redelivery after their delay.

        Args:
            batch: The retries.
            deadline: When to stop waiting, in seconds on the monotonic clock.

        Returns:
            One outcome for each retry, in input order. The original record may be marked as finished only after a
            `Confirmation`.

        Raises:
            BrokerUnavailable: No record could be sent.
            NotPermitted: The user may not create the delay topic, or may not produce.
        """
        if not batch:
            return ()

        partitions = await self._prepare(deadline)
        limits = {topic: await self._limit(topic, deadline) for topic in {retry.topic for retry in batch}}
        accepted = {
            index: self._addressed(retry, partitions)
            for index, retry in enumerate(batch)
            if _return_size(retry.record) <= limits[retry.topic]
        }

        # If this is cancelled, any record may be stored. An unconfirmed record may be redelivered twice.
        outcomes = dict(zip(accepted, await self._writer.send(list(accepted.values()), deadline=deadline), strict=True))
        if not all(isinstance(outcome, Confirmation) for outcome in outcomes.values()):
            self._partitions = 0
        self._scheduler.wake()
        return [outcomes.get(index) or _too_large(retry) for index, retry in enumerate(batch)]

    async def _prepare(self, deadline: float) -> int:
        """Create the delay topic if it is missing, and return its number of partitions."""
        async with bounded(self._settings, f"preparing {self._name}", deadline - time.monotonic()), self._preparing:
            if self._admin is None:
                self._admin = await self._stack.enter_async_context(shared_admin(self._settings))
                self._topics = await self._stack.enter_async_context(aclosing(TopicCache(self._admin, self._settings)))
            self._partitions = self._partitions or await create_delay_topic(self._admin, self._settings, self._name)
            return self._partitions

    async def _limit(self, topic: str, deadline: float) -> float:
        """Return a topic's `max.message.bytes`, or infinity if the cluster does not report it."""
        try:
            metadata = await self._topics.of(topic, since=0.0, deadline=deadline)
        except KafkaError:  # the scheduler will report what is wrong with the topic
            return inf
        return inf if metadata is None else metadata.max_batch_bytes

    def _addressed(self, retry: DelayedRetry, partitions: int) -> AddressedRecord:
        number, delayed = initial_state(retry.topic, retry.group, retry.attempts, retry.delay).into(partitions)
        headers = [*original_headers(retry.record.headers), *delayed.headers()]
        return AddressedRecord(
            self._name, number, PendingRecord(_name(retry), retry.record.key, retry.record.value, headers)
        )


def _name(retry: DelayedRetry) -> str:
    return f"{retry.topic} at {retry.record.offset}" if retry.record.offset >= 0 else f"a message of {retry.topic}"


def _return_size(record: Record) -> int:
    """Return an upper bound on the size of a record when it returns to its source topic."""
    # This may exceed the topic's limit: an external producer may have compressed the record, and reliamq does not.
    headers = sum(HEADER_BYTES + len(name) + len(data or b"") for name, data in record.headers)
    return ADDED_BYTES + len(record.key or b"") + len(record.value or b"") + headers


def _too_large(retry: DelayedRetry) -> Rejection:
    detail = f"it would exceed the size limit of {retry.topic} when it returns"
    return Rejection(_name(retry), RejectionReason.TOO_LARGE, detail)


@asynccontextmanager
async def open_delay_queue(settings: KafkaSettings, name: str = DELAYS_TOPIC) -> AsyncIterator[DelayQueue]:
    """Open the delay queue, and forward its due records for the duration of the block.

    Args:
        settings: The cluster's settings.
        name: The name of the delay topic, and of the consumer group in which all processes consume it.
    """
    writer = RecordWriter(settings)  # nothing here connects before it is needed
    scheduler = DelayScheduler(settings, writer, name)
    async with (
        aclosing(writer),
        background_tasks(scheduler.run(), name=f"forwarding {name}"),
        AsyncExitStack() as stack,
    ):
        yield DelayQueue(settings, name, scheduler, writer, stack)
