"""A journal: a small set of records in a quorum queue, which one process at a time can read.

The reader is the queue's single active consumer, and keeps the records unacknowledged. Acknowledging a record removes
it. When the reader leaves, the next one receives all confirmed records that were not removed, in order.

AMQP does not signal the end of a queue. To detect it, a reader publishes a *marker* record and waits for its delivery.
"""

from __future__ import annotations

import asyncio
import time
import uuid
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager

from reliamq.parts.pause import wait_for_event
from reliamq_rabbitmq.settings import RabbitmqSettings
from reliamq_rabbitmq.wire.channel import Channel, ConnectionLost, PublishResult, Received
from reliamq_rabbitmq.wire.client import Connection
from reliamq_rabbitmq.wire.connection import await_reply, temporary_channel
from reliamq_rabbitmq.wire.frames import Outgoing, header_table, media_type
from reliamq_rabbitmq.wire.records import parse_number

__all__ = ["Journal", "expired_marker", "open_journal", "publish_when_running"]

MARKER_HEADER = "reliamq-knock"
MARKER_TIME_HEADER = "reliamq-knocked-at"
MARKER_INTERVAL_SECONDS = 30.0
"""The longest time that a reader waits for its marker before it publishes another."""
STALE_MARKER_INTERVALS = 4
"""Another reader's marker is removed after this many intervals. By then, that reader has left or published another."""
MARKER_EXPIRY_SECONDS = 3600.0
"""The age at which any reader removes a marker immediately, measured from the timestamp in its header."""
MAX_RECORDS = 65_535
"""The most records that a consumer can hold, because the prefetch count of `basic.qos` is a 16-bit number."""
RETRY_SECONDS = 0.2
JSON = media_type("application/json")
DEFAULT_EXCHANGE = ""


class Journal:
    """Reads, writes and removes the records of one queue.

    Args:
        channel: Consumes the records.
        writer: Publishes records, with publisher confirms.
        queue: The queue's name.
        on_record: Called with each record in order, including this reader's own, but not with markers.
        ack_timeout: The broker's delivery acknowledgement timeout, in seconds.

    Attributes:
        lost: Set when this process can no longer read the queue.
        contended: Set when the marker of another reader arrives, which then waits to become the active consumer.
    """

    def __init__(
        self, channel: Channel, writer: Channel, queue: str, on_record: Callable[[Received], None], ack_timeout: float
    ) -> None:
        self._channel = channel
        self._writer = writer
        self._queue = queue
        self._on_record = on_record
        self._marker = ""
        self._marker_interval = min(MARKER_INTERVAL_SECONDS, ack_timeout / 2 / STALE_MARKER_INTERVALS)
        self._other_markers: dict[int, float] = {}  # when each marker of another reader arrived, by delivery tag
        self._obsolete_markers: list[int] = []  # delivery tags of markers to remove
        self._activity = asyncio.Event()
        self._marker_received = False
        self._was_marker_redelivered = False
        self._unacknowledged = 0
        self.lost = asyncio.Event()
        self.contended = asyncio.Event()

    async def open(self) -> None:
        """Register as a consumer. The broker activates one consumer at a time."""
        await self._channel.consume(
            self._queue, prefetch=MAX_RECORDS, on_delivery=self._handle_delivery, cancelled=self._handle_cancel
        )

    async def read_all(self) -> None:
        """Wait to become the active consumer, then read all existing records, or the first `MAX_RECORDS`."""
        # The first marker proves that this reader is active. The previous reader may have written more records after
        # that marker, so a second one marks the end.
        for _ in range(2):
            await self._round_trip_marker()
        await self.remove_markers()

    async def read_earlier(self) -> None:
        """Like `read_all`, but may omit the records that were confirmed after this call began."""
        await self._round_trip_marker()
        if self._was_marker_redelivered:  # another reader may have replaced a record with one after the marker
            await self._round_trip_marker()
        await self.remove_markers()

    async def _round_trip_marker(self) -> None:
        self._marker = str(uuid.uuid4())
        self._marker_received = False
        published_at = float("-inf")

        while not self._marker_received and await self._has_room():
            if self.lost.is_set():
                raise self.failure()
            if time.monotonic() - published_at > self._marker_interval:
                published_at = time.monotonic()
                header = header_table([(MARKER_HEADER, self._marker), (MARKER_TIME_HEADER, str(time.time()))])
                await self.write([(header, b"")], deadline=published_at + MARKER_INTERVAL_SECONDS)
            else:
                await self._wait(self._marker_interval)

    @property
    def is_full(self) -> bool:
        """Whether the prefetch limit is reached, so that no more records arrive until some are removed."""
        return self._unacknowledged >= MAX_RECORDS

    async def _has_room(self) -> bool:
        return not self.is_full

    async def read_until_quiet(self, seconds: float) -> None:
        """Read records until none has arrived for `seconds`. Call `read_all` before removing any of them.

        This publishes no marker, so it cannot distinguish an empty queue from one that has another active consumer.
        """
        quiet_since = time.monotonic()
        while (left := quiet_since + seconds - time.monotonic()) > 0:
            if self.lost.is_set():
                raise self.failure()
            if await self._wait(left):
                quiet_since = time.monotonic()

    async def renew(self, tags: Sequence[int]) -> None:
        """Requeue records, so that the broker redelivers them with new delivery tags."""
        self._unacknowledged -= len(tags)
        for tag in tags:
            await self._channel.requeue(tag)

    async def _wait(self, seconds: float) -> bool:
        self._activity.clear()
        return self.lost.is_set() or await wait_for_event(self._activity, seconds)

    async def write(self, records: Sequence[tuple[bytes, bytes]], *, deadline: float) -> Sequence[PublishResult]:
        """Publish (encoded headers, body) pairs, and return one result for each; see `Channel.publish`."""
        outgoing = [Outgoing(DEFAULT_EXCHANGE, self._queue, JSON, headers, body) for headers, body in records]
        return await self._writer.publish(outgoing, deadline=deadline)

    async def append(self, body: bytes, seconds: float) -> None:
        """Publish one record without headers. Raises ConnectionLost unless it is confirmed within `seconds`."""
        (result,) = await self.write([(header_table(()), body)], deadline=time.monotonic() + seconds)
        if result is not PublishResult.CONFIRMED:
            raise ConnectionLost(f"{self._queue}: {result.value}")

    async def remove(self, tags: Sequence[int]) -> None:
        """Remove the records with these delivery tags."""
        self._unacknowledged -= len(tags)
        await self._channel.ack(tags)

    async def remove_markers(self) -> None:
        """Remove the markers that no reader is waiting for any more."""
        before = time.monotonic() - STALE_MARKER_INTERVALS * self._marker_interval
        stale = [tag for tag, since in self._other_markers.items() if since < before]
        for tag in stale:
            del self._other_markers[tag]

        done = [*self._obsolete_markers, *stale]
        self._obsolete_markers = []
        if done:
            await self.remove(done)

    async def flush(self) -> None:
        """Wait until the broker has read the removals. The queue may apply them later; see `settle`."""
        await self._channel.flush(MAX_RECORDS)

    async def settle(self) -> None:
        """Wait until the removed records are gone from the queue."""
        # Inside the broker, a channel buffers acknowledgements while 32 of its commands to the queue are pending, and
        # drops the buffer when it closes (`rabbit_fifo_client`, SOFT_LIMIT). So two markers are written. When the first
        # is confirmed, the channel has sent all acknowledgements. When the second is, the queue has applied them.
        await self.read_all()
        await self.flush()

    def _handle_delivery(self, received: Received) -> None:
        self._unacknowledged += 1
        marker = received.headers.get(MARKER_HEADER)
        if marker is None:
            self._on_record(received)
        elif marker == self._marker:
            self._marker_received = True
            self._was_marker_redelivered = received.redelivered
            self._obsolete_markers.append(received.tag)
        elif time.time() - parse_number(received.headers.get(MARKER_TIME_HEADER)) > MARKER_EXPIRY_SECONDS:
            self._obsolete_markers.append(received.tag)
        else:
            self._other_markers[received.tag] = time.monotonic()
            if not received.redelivered:  # otherwise, it may be left over from an earlier reader
                self.contended.set()
        self._activity.set()

    def _handle_cancel(self) -> None:
        self.lost.set()
        self._activity.set()

    def failure(self) -> ConnectionLost:
        """Return an error that says why this process can no longer read the queue."""
        return ConnectionLost(f"{self._queue}: {self._channel.lost or 'the queue was deleted or lost its leader'}")


def expired_marker(queue: str) -> Outgoing:
    """Return an expired marker, which any reader of the queue removes immediately."""
    headers = header_table([(MARKER_HEADER, "probe"), (MARKER_TIME_HEADER, "0")])
    return Outgoing(DEFAULT_EXCHANGE, queue, JSON, headers, b"")


async def publish_when_running(writer: Channel, record: Outgoing, seconds: float) -> PublishResult:
    """Publish a record, and repeat that for up to `seconds` while its queue is starting.

    The broker closes the connection of a consumer whose queue another process is still creating. A confirmed record
    shows that the queue is running.
    """
    deadline = time.monotonic() + seconds
    (result,) = await writer.publish([record], deadline=deadline)
    while result is PublishResult.REFUSED and time.monotonic() < deadline:
        await asyncio.sleep(RETRY_SECONDS)
        (result,) = await writer.publish([record], deadline=deadline)
    return result


@asynccontextmanager
async def open_journal(
    connection: Connection,
    settings: RabbitmqSettings,
    queue: str,
    on_record: Callable[[Received], None],
    writer: Channel | None = None,
) -> AsyncIterator[Journal]:
    """Consume a journal for the `with` block.

    Args:
        connection: The connection on which to consume.
        settings: The cluster.
        queue: The journal's queue.
        on_record: Called with each record once this process is the active consumer.
        writer: The channel on which to publish, by default the consuming one. With a channel on another connection,
            reading continues while the broker blocks publishers.
    """
    async with temporary_channel(connection, settings, confirms=writer is None) as channel:
        journal = Journal(channel, writer or channel, queue, on_record, settings.ack_timeout_seconds)
        await await_reply(journal.open(), settings.request_timeout_seconds)
        yield journal
