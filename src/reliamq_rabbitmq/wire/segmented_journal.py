"""Reads a journal of any length in segments, no faster than the caller processes the records."""

from __future__ import annotations

import asyncio
import time
from bisect import bisect_left
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import asynccontextmanager

from reliamq.parts.paging import PAGE
from reliamq.runtime.tasks import end_tasks, run_shielded
from reliamq_rabbitmq.settings import RabbitmqSettings
from reliamq_rabbitmq.wire.channel import Channel, PublishResult, Received
from reliamq_rabbitmq.wire.client import Connection
from reliamq_rabbitmq.wire.connection import await_reply, temporary_channel, version_of
from reliamq_rabbitmq.wire.frames import header_table
from reliamq_rabbitmq.wire.journal import MARKER_HEADER, MARKER_TIME_HEADER, Journal

__all__ = ["SegmentedJournal", "open_segmented_journal"]

SEGMENT_SIZE = 4000
"""The prefetch count of each consumer. The broker reads that many records from disk before it sends the first."""
MAX_RETAINED_AHEAD = 500
"""The most retained records that may stay unacknowledged ahead of one that is being removed."""
POLL_SECONDS = 0.1
READ_TIMEOUT_SECONDS = 600.0
"""How long a reader waits to become the active consumer, or for the next record."""


class SegmentedJournal(Journal):
    """A journal that starts a new consumer for each segment, because one consumer holds at most 65,535 records.

    That is not safe before RabbitMQ 4.0, where the reader gets only the first 65,535; see `is_full`. If a reader leaves
    early, the broker requeues its records behind the others, so records are not necessarily in the order of writing.
    """

    def __init__(self, channel: Channel, queue: str, settings: RabbitmqSettings) -> None:
        self._buffer: list[Received] = []
        super().__init__(channel, channel, queue, self._buffer.append, settings.ack_timeout_seconds)
        self._is_segmented = version_of(channel.owner) >= (4, 0)
        self._timeout = settings.request_timeout_seconds
        self._generation = 0
        self._received_in_segment = 0
        self._requeued = 0  # the number of retained records that were requeued
        self._wanted = asyncio.Event()  # clear while the caller processes a page

    async def open(self) -> None:
        """Register as a consumer. The broker activates one consumer at a time."""
        if self._is_segmented:
            await self._channel.consume(
                self._queue, prefetch=SEGMENT_SIZE, on_delivery=self._handle_delivery, cancelled=self._handle_cancel
            )
        else:
            await super().open()

    async def pages(self) -> AsyncGenerator[list[Received]]:
        """Wait to become the active consumer, and yield all records that exist by then."""
        reading = asyncio.create_task(self.read_all())
        try:
            while await self._wait_for_records(reading):
                page = self._buffer[:PAGE]
                del self._buffer[:PAGE]
                yield page
        finally:
            self._wanted.set()
            await run_shielded(end_tasks({reading}))
            if not reading.cancelled():
                reading.exception()  # already raised by `_wait_for_records`, unless the caller stopped iterating

    async def _wait_for_records(self, reading: asyncio.Task[None]) -> bool:
        """Wait for records, and return False if there are no more. Raises the error of `reading`."""
        await asyncio.sleep(0)
        if len(self._buffer) < SEGMENT_SIZE:
            self._wanted.set()

        async with asyncio.timeout(READ_TIMEOUT_SECONDS):
            while not self._buffer and not reading.done():
                await asyncio.wait({reading}, timeout=POLL_SECONDS)
        self._wanted.clear()

        if not self._buffer:
            await await_reply(reading, self._timeout)
        return bool(self._buffer)

    async def remove_among(self, tags: Sequence[int], retained: Sequence[int]) -> None:
        """Remove records, and requeue the retained records ahead of them.

        For each acknowledgement, the broker scans all earlier unacknowledged deliveries of the channel, which is why
        they are requeued.

        Args:
            tags: The delivery tags to remove. They must ascend from call to call.
            retained: The delivery tags of all retained records, in ascending order.
        """
        ahead = bisect_left(retained, min(tags, default=0))
        if self._is_segmented and ahead - self._requeued > MAX_RETAINED_AHEAD:
            await self._channel.requeue_up_to(retained[ahead - 1])
            self._requeued = ahead

        await self.remove(tags)
        await await_reply(self.flush(), self._timeout)

    async def settle(self) -> None:
        """Wait until the removed records are gone from the queue."""
        if not self._requeued:
            return await super().settle()

        # A marker would arrive only after all requeued records. So wait for two confirms instead, and leave these
        # expired markers for the next reader to remove.
        for _ in range(2):
            expired = header_table([(MARKER_HEADER, "-"), (MARKER_TIME_HEADER, "0")])
            if PublishResult.CONFIRMED not in await self.write(
                [(expired, b"")], deadline=time.monotonic() + READ_TIMEOUT_SECONDS
            ):
                raise self.failure()
        return None

    @property
    def is_full(self) -> bool:
        """Whether this reader cannot get more records until some are removed."""
        return super().is_full and not self._is_segmented

    async def _has_room(self) -> bool:
        if self._is_segmented and self._received_in_segment >= SEGMENT_SIZE:
            await self._wanted.wait()
            self._generation += 1
            self._received_in_segment = 0
            await await_reply(self._channel.replace_consumer(self._queue, self._generation), self._timeout)
        return not self.is_full

    async def _wait(self, seconds: float) -> bool:
        is_exhausted = (
            self._is_segmented and self._received_in_segment >= SEGMENT_SIZE
        )  # nothing arrives until the next consumer starts
        return is_exhausted or self._marker_received or await super()._wait(seconds)

    def _handle_delivery(self, received: Received) -> None:
        self._received_in_segment += 1
        super()._handle_delivery(received)


@asynccontextmanager
async def open_segmented_journal(
    connection: Connection, settings: RabbitmqSettings, queue: str
) -> AsyncIterator[SegmentedJournal]:
    """Consume a journal of any length for the `with` block."""
    async with temporary_channel(connection, settings, confirms=True) as channel:
        journal = SegmentedJournal(channel, queue, settings)
        await await_reply(journal.open(), settings.request_timeout_seconds)
        yield journal
