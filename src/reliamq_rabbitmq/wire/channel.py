"""An aiormq channel that is tuned for batches. This is the hot path for publishing and consuming.

It differs from aiormq's channel in four ways:

- A batch is written in one piece, and one future waits for all its publisher confirms.
- A returned message is matched by its publish sequence number, because two publishes may have the same message id.
- Deliveries go to a plain function instead of a task each, so closing the channel cancels no handler.
- Requests can be pipelined, and cancelling one closes the channel with a regular handshake.

Every published message has a result by the deadline. This is the only module that uses private names of aiormq.
"""

from __future__ import annotations

import asyncio
import re
import struct
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import Any

import aiormq
from aiormq.abc import ChannelFrame
from aiormq.channel import Channel as ClientChannel
from aiormq.exceptions import AMQPError, ChannelInvalidStateError
from pamqp import commands
from pamqp.base import Frame
from pamqp.body import ContentBody
from pamqp.header import ContentHeader

from reliamq.runtime.inactivity import note_reply
from reliamq_rabbitmq.wire.client import Connection
from reliamq_rabbitmq.wire.frames import Outgoing, encode_publish
from reliamq_rabbitmq.wire.returns import PublishIndex

__all__ = [
    "DIRECT_REPLY_TO",
    "SILENT_SECONDS",
    "Channel",
    "ConnectionLost",
    "PublishResult",
    "Received",
    "open_channel",
]

CHUNK_BYTES = 256 * 1024
"""How much of a batch is passed to the connection in one write."""
MAX_UNCONFIRMED = 20_000
MAX_UNCONFIRMED_BYTES = 64 * 1024 * 1024
"""Publishing stops at this many unconfirmed messages or bytes. This bounds memory while a queue has no quorum or the
connection is blocked (P6).
"""
CONFIRM_POLL_SECONDS = 1.0
SILENT_SECONDS = 20.0
"""After this long without any confirm, the unconfirmed messages are in doubt, because a node may be frozen."""
FRAME_MAX = 131_072
"""The maximum frame size in bytes if the broker sets no limit. This is RabbitMQ's default."""
HEADER_OVERHEAD = 600
"""The bytes of a content header frame that are not headers: framing, class, flags, media type and message id."""
CONSUMER_TIMEOUT_REPLY = re.compile(r"acknowledgement .*timed out.* (\d+) ms")
"""Matches the reply text with which the broker closes a channel that has exceeded `consumer_timeout`."""
DIRECT_REPLY_TO = "amq.rabbitmq.reply-to"
"""RabbitMQ's pseudo-queue for replies, which needs no declaration and no permission."""

# The method ids and flags of `basic.ack` and `basic.nack`
ACK = 80
NACK = 120
MULTIPLE = 1
REQUEUE = 2
_ack_frame = struct.Struct(">BHIHHQBB")


class ConnectionLost(AMQPError):
    """Raised when an operation needs a connection, channel or consumer that is closed."""


class PublishResult(Enum):
    """The result of publishing one message."""

    CONFIRMED = "confirmed"
    RETURNED = "returned"
    """The message was unroutable (`basic.return`), and is certainly not stored."""
    REFUSED = "refused"
    """The broker could not store the message in every queue (`basic.nack`). It may be in some."""
    UNSENT = "unsent"
    UNKNOWN = "unknown"
    """The message was written, and no confirm arrived while `Channel.publish` waited."""


@dataclass(slots=True)
class Received:
    """A message that the broker has delivered.

    Attributes:
        tag: The delivery tag.
        redelivered: Whether the broker has delivered the message before.
        message_id: The AMQP message id.
        properties: All AMQP properties, as decoded by the client.
    """

    tag: int
    redelivered: bool
    content_type: str | None
    headers: Mapping[str, Any]
    body: bytes
    message_id: str | None = None
    routing_key: str = ""
    properties: commands.Basic.Properties | None = None


class _PendingBatch:
    """Collects the results of messages that are published together.

    Attributes:
        left: The number of messages that still await a confirm.
    """

    __slots__ = ("done", "left", "results")

    def __init__(self, count: int) -> None:
        self.results = [PublishResult.UNSENT] * count
        self.left = count
        self.done: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def resolve(self, index: int, result: PublishResult) -> None:
        self.results[index] = result
        self.stop_waiting_for(1)

    def stop_waiting_for(self, count: int) -> None:
        """Stop waiting for `count` of the messages."""
        self.left -= count
        if self.left <= 0 and not self.done.done():
            self.done.set_result(None)


class Channel(ClientChannel):
    """Publishes messages, or consumes from one queue.

    Attributes:
        owner: The aio-pika connection. The inherited `connection` is the aiormq connection underneath it.
        lost: Why the channel closed, or None while it is open.
        close_code: The reply code with which the broker closed the channel, or None if it did not.
    """

    connection: aiormq.Connection

    def __init__(self, owner: Connection, number: int, *, confirms: bool) -> None:
        super().__init__(owner.underlying, number, publisher_confirms=confirms)
        self.owner = owner
        self._sequence_number = 0
        # By publish sequence number: the message's batch, its index there, and its size
        self._unconfirmed: dict[int, tuple[_PendingBatch, int, int]] = {}
        self._unconfirmed_bytes = 0
        self._last_confirm_at = 0.0
        # By publish sequence number: the result that overrides the following confirm
        self._returned: dict[int, PublishResult] = {}
        self._external = PublishIndex()
        self._write_lock = asyncio.Lock()
        self._has_sent_request = False
        self._unanswered_requests = 0
        self._is_abandoned = False
        self._on_delivery: Callable[[Received], None] | None = None
        self._on_consumer_cancelled: Callable[[], None] | None = None
        self._frame_max = self.connection.connection_tune.frame_max or FRAME_MAX
        self.lost: str | None = None
        self.close_code: int | None = None
        self._closed_future: asyncio.Future[Any] = self.closing
        self._closed_future.add_done_callback(self._handle_closed)

    # --- requests --------------------------------------------------------------------------------------------------

    async def open(self, timeout: float | None = None) -> Any:
        """Open the channel, and enable publisher confirms in the same round trip."""
        requests: list[Frame] = [commands.Channel.Open()]
        if self.publisher_confirms:
            requests.append(commands.Confirm.Select())

        try:
            return (await self.pipeline(requests, timeout))[0]
        except BaseException:
            self._abandon()
            raise

    async def rpc(self, frame: Frame, timeout: float | None = None) -> Any:
        """Send a request and return its reply. `channel.close` has no timeout; see `wire.connection.close_channel`."""
        if isinstance(frame, commands.Channel.Close):
            await self._discard_replies()
            return await super().rpc(frame, None)

        return (await self.pipeline([frame], timeout))[0]

    async def pipeline(self, requests: Sequence[Frame], seconds: float | None) -> list[Any]:
        """See `wire.connection.await_replies`."""
        if self.is_closed:
            raise ChannelInvalidStateError(f"the channel is closed: {self.lost or 'so is its connection'}")

        # If the channel closes, aiormq fails its tasks with the reason
        replies: list[Any] = await self.create_task(self._exchange(requests, seconds))
        return replies

    async def _exchange(self, requests: Sequence[Frame], seconds: float | None) -> list[Any]:
        replies: list[Any] = []
        async with asyncio.timeout(seconds) as timeout, self.lock:
            await self._send_frames(ChannelFrame.marshall(self.number, list(requests)).payload)
            self._has_sent_request = True
            self._unanswered_requests = len(requests)

            try:
                while self._unanswered_requests:
                    if replies and seconds is not None and self.rpc_frames.empty():
                        timeout.reschedule(self.loop.time() + seconds)
                    replies.append(await self._next_reply())
            except asyncio.CancelledError:  # the next request would get this one's reply
                self._abandon()
                raise
        return replies

    async def _next_reply(self) -> Any:
        reply = await self.rpc_frames.get()
        self._unanswered_requests -= 1
        return reply

    async def _discard_replies(self) -> None:
        """Wait for the replies to cancelled requests. A refusal closes the channel, and must not cross our close."""
        async with self.lock:
            while self._unanswered_requests:
                await self._next_reply()

    # --- publishing ------------------------------------------------------------------------------------------------

    async def publish(self, batch: Sequence[Outgoing], *, deadline: float) -> Sequence[PublishResult]:
        """Publish messages, wait for their publisher confirms, and return one result per message.

        If the call is cancelled, the messages that were already written may be stored.

        Args:
            batch: The messages, in order.
            deadline: When to stop waiting, in seconds on the monotonic clock.
        """
        pending = _PendingBatch(len(batch))
        try:
            async with asyncio.timeout(max(0.0, deadline - time.monotonic())):
                async with self._write_lock:
                    await self._write_batch(batch, pending)
                if pending.left:
                    await self._wait_for_confirms(pending)
                if not pending.left:
                    note_reply()
        except TimeoutError:
            pass
        return pending.results

    async def _wait_for_confirms(self, pending: _PendingBatch) -> None:
        """Wait for a batch's confirms. Give up after a long silence, or shortly after the first nack."""
        while not (await asyncio.wait({pending.done}, timeout=CONFIRM_POLL_SECONDS))[0]:
            # A node that cannot reach the queue nacks the messages one by one, and slowly
            if PublishResult.REFUSED in pending.results:
                await asyncio.wait({pending.done}, timeout=CONFIRM_POLL_SECONDS)
                return
            if self.silent_seconds >= SILENT_SECONDS and not await self.is_blocked():
                return

    async def _write_batch(self, batch: Sequence[Outgoing], pending: _PendingBatch) -> None:
        """Write as much of a batch as the channel accepts. The results are collected in `pending`."""
        start = 0
        try:
            while start < len(batch) and self.lost is None and self._has_room():
                payload, end = self._encode_chunk(batch, start)
                written = asyncio.get_running_loop().create_future()
                # If this is cancelled, the chunk is not written, and the next one reuses its sequence numbers
                if not await self._enqueue(ChannelFrame(payload=payload, should_close=False, drain_future=written)):
                    break
                self._expect_confirms(batch[start:end], pending, start)
                start = end
                if start < len(batch):
                    await asyncio.wait({written, self._closed_future}, return_when=asyncio.FIRST_COMPLETED)
        finally:
            pending.stop_waiting_for(len(batch) - start)

    def _expect_confirms(self, chunk: Sequence[Outgoing], pending: _PendingBatch, start: int) -> None:
        """Assign sequence numbers to a chunk that was written, and that begins at index `start` of its batch."""
        if not self._unconfirmed:
            self._last_confirm_at = time.monotonic()

        for index, message in enumerate(chunk, start):
            self._sequence_number += 1
            self._unconfirmed[self._sequence_number] = pending, index, len(message.body)
            self._unconfirmed_bytes += len(message.body)
            pending.results[index] = PublishResult.UNKNOWN
            if message.properties is not None:
                label = (message.exchange, message.routing_key, message.properties.message_id)
                self._external.add(self._sequence_number, label)

    def _has_room(self) -> bool:
        return len(self._unconfirmed) < MAX_UNCONFIRMED and self._unconfirmed_bytes < MAX_UNCONFIRMED_BYTES

    def _encode_chunk(self, batch: Sequence[Outgoing], start: int) -> tuple[bytes, int]:
        """Encode about 256 KiB of a batch from index `start`. Return the frames and the index of the next message."""
        frames: list[bytes] = []
        size = 0
        index = start
        while index < len(batch) and size < CHUNK_BYTES:
            message = batch[index]
            number = self._sequence_number + 1 + index - start
            frames += encode_publish(message, channel=self.number, message_id=b"%d" % number, frame_max=self._frame_max)
            size += len(message.body) + len(message.headers)
            index += 1
        return b"".join(frames), index

    async def _send_frames(self, payload: bytes) -> None:
        if not await self._enqueue(ChannelFrame(payload=payload, should_close=False)):
            raise ConnectionLost(str(self.lost))

    async def _enqueue(self, frame: ChannelFrame) -> bool:
        """Add a frame to the write queue once it has room. Return False if the channel closes first."""
        queue = self.write_queue
        if self.lost is None and queue.full():
            await self._wait_for_room()
        if self.lost is not None:  # another channel may have its number by now, which would cause a connection error
            return False

        queue.put_nowait(frame)
        return True

    async def _wait_for_room(self) -> None:
        """Wait for room with an empty frame, which is harmless if it is written after the channel has closed."""
        async with self.owner.room_lock:  # the empty frames of many callers would keep the queue full forever
            while self.lost is None and self.write_queue.full():
                room = asyncio.ensure_future(self.write_queue.put(ChannelFrame(payload=b"", should_close=False)))
                try:
                    await asyncio.wait({room, self._closed_future}, return_when=asyncio.FIRST_COMPLETED)
                finally:
                    room.cancel()

    async def _on_return_frame(self, frame: commands.Basic.Return) -> None:
        message_id = (await self._receive_content(0, False, "")).message_id
        if numbers := self._external.find((frame.exchange, frame.routing_key, message_id)):
            # If several publishes have the same label, the return cannot be attributed to one of them
            self._returned |= dict.fromkeys(
                numbers, PublishResult.RETURNED if len(numbers) == 1 else PublishResult.UNKNOWN
            )
        elif message_id is not None and message_id.isdecimal():
            self._returned[int(message_id)] = PublishResult.RETURNED

    async def _on_confirm_frame(self, frame: Any) -> None:
        tag = frame.delivery_tag
        result = PublishResult.CONFIRMED if isinstance(frame, commands.Basic.Ack) else PublishResult.REFUSED
        self._last_confirm_at = time.monotonic()
        if result is PublishResult.CONFIRMED:
            self.owner.confirmed_at = self._last_confirm_at
        if not frame.multiple:
            self._resolve(tag, result)
            return

        for number in list(self._unconfirmed):  # in ascending order
            if number > tag:
                break
            self._resolve(number, result)

    def _resolve(self, number: int, result: PublishResult) -> None:
        entry = self._unconfirmed.pop(number, None)
        if entry is None:
            return

        if self._returned:
            result = self._returned.pop(number, result)
        if number in self._external.labels:
            self._external.remove(number)

        pending, index, size = entry
        self._unconfirmed_bytes -= size
        pending.resolve(index, result)

    async def idle(self, seconds: float) -> None:
        """Wait up to `seconds` until all published messages are confirmed or the channel has closed."""
        if outstanding := {batch.done for batch, _, _ in self._unconfirmed.values()}:
            await asyncio.wait(outstanding, timeout=seconds)

    @property
    def is_alive(self) -> bool:
        """Whether the channel is open and no confirm is long overdue."""
        return self.lost is None and self.connection.is_opened and self.silent_seconds < SILENT_SECONDS

    async def is_blocked(self) -> bool:
        """Return whether the broker has blocked the connection because of a memory or disk alarm."""
        return await self.owner.is_blocked()

    @property
    def max_header_bytes(self) -> int:
        """The maximum size of a message's encoded headers, in bytes."""
        return self._frame_max - HEADER_OVERHEAD  # AMQP puts them all into one frame

    @property
    def silent_seconds(self) -> float:
        """The time since the last confirm while messages await one, or 0 if none does."""
        return time.monotonic() - self._last_confirm_at if self._unconfirmed else 0.0

    # --- consuming -------------------------------------------------------------------------------------------------

    async def consume(
        self,
        queue: str,
        *,
        prefetch: int | None,
        on_delivery: Callable[[Received], None],
        cancelled: Callable[[], None],
    ) -> None:
        """Start consuming from a queue.

        Args:
            queue: The queue's name.
            prefetch: The maximum number of unacknowledged deliveries. None selects automatic acknowledgement, with
                which messages can be lost.
            on_delivery: Called with each delivery, in order.
            cancelled: Called when the broker cancels the consumer or the channel closes.
        """
        self._on_delivery = on_delivery
        self._on_consumer_cancelled = cancelled
        requests: list[Frame] = [] if prefetch is None else [commands.Basic.Qos(prefetch_count=prefetch)]
        requests.append(
            commands.Basic.Consume(queue=queue, no_ack=prefetch is None, consumer_tag=self._consumer_tag(0))
        )
        await self.pipeline(requests, None)

    async def consume_replies(self) -> None:
        """Also pass the replies to messages with `reply-to: DIRECT_REPLY_TO` to the callback of `consume`.

        Their routing key begins with `DIRECT_REPLY_TO`, and they must not be acknowledged.
        """
        tag = f"{self._consumer_tag(0)}-replies"
        await self.rpc(commands.Basic.Consume(queue=DIRECT_REPLY_TO, no_ack=True, consumer_tag=tag))

    async def replace_consumer(self, queue: str, generation: int) -> None:
        """Replace the single active consumer, to receive `prefetch` more messages without acknowledging any.

        This needs RabbitMQ 4.0, where consumer priority lets the new consumer overtake other waiting consumers. One of
        those would otherwise become active, and see only the rest of the queue.

        Args:
            queue: The queue that was passed to `consume`.
            generation: 1 for the first call on this channel, 2 for the second, and so on.
        """
        await self.rpc(
            commands.Basic.Consume(
                queue=queue, consumer_tag=self._consumer_tag(generation), arguments={"x-priority": 1}
            )
        )
        await self.rpc(commands.Basic.Cancel(consumer_tag=self._consumer_tag(generation - 1)))

    def _consumer_tag(self, generation: int) -> str:
        return f"reliamq-{self.number}-{generation:06}" if generation else f"reliamq-{self.number}"

    def ignore_deliveries(self) -> None:
        """Ignore further deliveries. The broker requeues them when the channel closes."""
        self._on_delivery = None

    async def _on_deliver_frame(self, frame: commands.Basic.Deliver) -> None:
        received = await self._receive_content(
            frame.delivery_tag or 0, bool(frame.redelivered), frame.routing_key or ""
        )
        if self._on_delivery is not None:
            self._on_delivery(received)

    async def _on_cancel_frame(self, frame: commands.Basic.Cancel | commands.Basic.CancelOk) -> None:
        if isinstance(frame, commands.Basic.Cancel) and self._on_consumer_cancelled is not None:
            self._on_consumer_cancelled()

    async def _receive_content(self, tag: int, redelivered: bool, routing_key: str) -> Received:
        header = await self._get_frame()
        if not isinstance(header, ContentHeader):
            raise ConnectionLost(f"expected a content header, got {header!r}")

        parts: list[bytes] = []
        left = header.body_size
        while left > 0:
            part = await self._get_frame()
            if not isinstance(part, ContentBody):
                raise ConnectionLost(f"expected a content body, got {part!r}")
            parts.append(part.value)
            left -= len(part.value)

        body = parts[0] if len(parts) == 1 else b"".join(parts)
        properties = header.properties
        headers = properties.headers or {}
        message_id = properties.message_id
        return Received(tag, redelivered, properties.content_type, headers, body, message_id, routing_key, properties)

    async def ack(self, tags: Sequence[int], *, up_to: int | None = None) -> None:
        """Acknowledge the deliveries with these tags, and all up to `up_to`."""
        frames = [_encode_ack(self.number, ACK, up_to, MULTIPLE)] if up_to is not None else []
        frames += [_encode_ack(self.number, ACK, tag, 0) for tag in tags]
        # There is no reply; `flush` waits until the broker has read the frames
        await self._send_frames(b"".join(frames))

    async def requeue(self, tag: int) -> None:
        """Nack a delivery, so that the broker redelivers its message immediately."""
        await self._send_frames(_encode_ack(self.number, NACK, tag, REQUEUE))

    async def requeue_up_to(self, tag: int) -> None:
        """Nack and requeue all unacknowledged deliveries up to and including this tag."""
        await self._send_frames(_encode_ack(self.number, NACK, tag, REQUEUE | MULTIPLE))

    async def flush(self, prefetch: int) -> None:
        """Wait until the broker has read everything sent on this channel. Pass the same `prefetch` as to `consume`."""
        await self.basic_qos(prefetch_count=prefetch)  # a no-op, and the broker handles a channel's frames in order

    async def flush_to_queue(self, queue: str) -> None:
        """Wait until closing the channel can no longer discard the acknowledgements sent so far.

        Args:
            queue: The queue that was passed to `consume`. It must have a single active consumer.
        """
        # The broker's channel buffers acknowledgements while 32 of its commands to a quorum queue are pending, and
        # drops the buffer when it closes. Adding a standby consumer waits for the pending commands, and by the time it
        # is removed, the channel has been told so. Unlike a published marker, this works during a resource alarm.
        # Cancelling the active consumer instead would let its successor overtake the unacknowledged messages.
        tag = f"{self._consumer_tag(0)}-standby"
        await self.rpc(commands.Basic.Consume(queue=queue, consumer_tag=tag))
        await self.rpc(commands.Basic.Cancel(consumer_tag=tag))

    # --- closing ---------------------------------------------------------------------------------------------------

    def _abandon(self) -> None:
        """Close the channel in the background, because the broker may be slow to answer its pending request."""
        if self.lost is not None or self.is_closed:
            return

        self.lost = "a request got no reply"
        self._is_abandoned = True
        if self._has_sent_request:
            self.connection.create_task(self.close(ConnectionLost(self.lost)))
        else:  # the broker does not know the channel
            self._close_locally()

    async def finish(self) -> None:
        """Close the channel without calling the callbacks that were passed to `consume`."""
        self.lost = self.lost or "closed"
        self._on_delivery = None
        self._on_consumer_cancelled = None
        if not self._is_abandoned:
            await self.close(ConnectionLost("closed"))

    async def _on_close_frame(self, frame: commands.Channel.Close) -> None:
        self.close_code = frame.reply_code
        self.lost = f"the broker closed the channel: {frame.reply_code} {frame.reply_text}"
        if timeout := CONSUMER_TIMEOUT_REPLY.search(frame.reply_text or ""):
            seconds = int(timeout[1]) / 1000
            self.lost += f"; set 'ack_timeout_seconds' to {seconds:g}, or raise the broker's consumer_timeout"

        await super()._on_close_frame(frame)

    def _handle_closed(self, closing: asyncio.Future[Any]) -> None:
        error = None if closing.cancelled() else closing.exception()
        if isinstance(error, asyncio.CancelledError):  # aiormq's signal for missed heartbeats
            self.lost = self.lost or "the connection to the broker was lost"
        self.lost = self.lost or (repr(error) if error is not None else "closed")

        unconfirmed = self._unconfirmed
        self._unconfirmed = {}
        for batch, index, _ in unconfirmed.values():
            batch.resolve(index, PublishResult.UNKNOWN)

        if self._on_consumer_cancelled is not None:
            self._on_consumer_cancelled()


def _encode_ack(channel: int, method: int, tag: int, bits: int) -> bytes:
    return _ack_frame.pack(1, channel, 13, 60, method, tag, bits, 0xCE)


async def open_channel(connection: Connection, *, confirms: bool = False) -> Channel:
    """Open a channel without a timeout, with publisher confirms if `confirms` is set."""
    async with connection.opening_slots:
        number = connection.next_channel_number()
        channel = Channel(connection, number, confirms=confirms)
        connection.underlying.channels[number] = channel
        await channel.open()

    connection.channel_opened_at = time.monotonic()
    return channel
