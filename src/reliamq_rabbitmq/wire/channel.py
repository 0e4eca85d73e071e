"""Publishes many messages at once over a channel, and passes on deliveries without a task for each.

The channel differs from that of the client aiormq in three ways.  A batch is written in one piece, and one future waits
for all its confirms.  A message that the broker returns is recognized by the number of the attempt to publish, because
two attempts may have the same message id.  Deliveries go to a plain function, so closing the channel cancels no task.

Each message has an outcome by the deadline.  Only this module uses private parts of aiormq.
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

from aiormq.abc import ChannelFrame
from aiormq.channel import Channel as ClientChannel
from aiormq.connection import Connection
from aiormq.exceptions import AMQPError
from pamqp import commands
from pamqp.body import ContentBody
from pamqp.header import ContentHeader

from reliamq_rabbitmq.wire.frames import Outgoing, publishing
from reliamq_rabbitmq.wire.returns import LabelledAttempts

__all__ = ["SILENT_SECONDS", "Channel", "ConnectionLost", "Fate", "Received", "open_channel"]

PIECE_BYTES = 256 * 1024
"""How much of a batch is handed to the connection at once."""
MOST_UNCONFIRMED = 20_000
MOST_UNCONFIRMED_BYTES = 64 * 1024 * 1024
"""When so many messages or bytes wait for their confirms, nothing more is sent, so that memory is bounded while a queue
has no majority or the broker takes nothing (P6).
"""
LOOK_SECONDS = 1.0
SILENT_SECONDS = 20.0
"""When no confirm at all came for so long, the messages that wait for one are in doubt: a node may be frozen."""
FRAME_MAX = 131_072
"""The largest frame in bytes, if the broker sets no limit.  This is RabbitMQ's default."""
HEADER_OVERHEAD = 600
"""Bytes of a frame with headers besides the headers: its head and end, class, flags, media type, message id."""
TIMEOUT = re.compile(r"acknowledgement .*timed out.* (\d+) ms")
"""How the broker says that it takes back messages that were held for longer than its `consumer_timeout`."""
ACK, NACK = 80, 120
MULTIPLE, REQUEUE = 1, 2
_settling = struct.Struct(">BHIHHQBB")


class ConnectionLost(AMQPError):
    """Raised when somebody needs a connection, a channel or a consumer that has ended."""


class Fate(Enum):
    """What became of a message that was to be published."""

    CONFIRMED = "confirmed"
    RETURNED = "returned"
    """No queue received the message; it is certainly not stored."""
    REFUSED = "refused"
    """The broker could not store the message in every queue; it may be in some."""
    UNSENT = "unsent"
    UNKNOWN = "unknown"
    """The message was written, and no answer came while `Channel.publish` waited."""


@dataclass(slots=True)
class Received:
    """A message that the broker has delivered.

    tag: the number of the delivery on its channel.  name: the AMQP message id.
    redelivered: whether the broker has delivered the message before.  properties: as the client has them.
    """

    tag: int
    redelivered: bool
    content_type: str | None
    headers: Mapping[str, Any]
    body: bytes
    name: str | None = None
    routing_key: str = ""
    properties: commands.Basic.Properties | None = None


class _Batch:
    """Collects the fates of messages that are published together.  left: how many messages still wait for a confirm."""

    __slots__ = ("done", "fates", "left")

    def __init__(self, count: int) -> None:
        self.fates, self.left = [Fate.UNSENT] * count, count
        self.done: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def conclude(self, index: int, fate: Fate) -> None:
        self.fates[index] = fate
        self.leave_out(1)

    def leave_out(self, count: int) -> None:
        """Wait no longer for `count` of the messages."""
        self.left -= count
        if self.left <= 0 and not self.done.done():
            self.done.set_result(None)


class Channel(ClientChannel):
    """Publishes messages, or receives them from one queue.

    lost: why the channel ended; None while it is open.
    closed_for: the reply code with which the broker closed the channel; None if it did not.
    """

    connection: Connection

    def __init__(self, connection: Connection, number: int, *, confirms: bool) -> None:
        super().__init__(connection, number, publisher_confirms=confirms)
        self._published = 0
        self._unconfirmed: dict[int, tuple[_Batch, int, int]] = {}  # by number: its batch, its place there, its bytes
        self._unconfirmed_bytes = 0
        self._heard_at = 0.0
        self._returned: dict[int, Fate] = {}  # by number: the fate of an attempt, whatever its confirm will say
        self._labelled = LabelledAttempts()
        self._writing = asyncio.Lock()
        self._deliver: Callable[[Received], None] | None = None
        self._cancelled: Callable[[], None] | None = None
        self._frame_max = connection.connection_tune.frame_max or FRAME_MAX
        self.lost: str | None = None
        self.closed_for: int | None = None
        self._end: asyncio.Future[Any] = self.closing
        self._end.add_done_callback(self._ended)

    # --- publishing ------------------------------------------------------------------------------------------------

    async def publish(self, batch: Sequence[Outgoing], *, deadline: float) -> Sequence[Fate]:
        """Publish messages, wait for the broker's confirms, and return what became of each message.

        deadline: monotonic seconds.
        """
        waiting = _Batch(len(batch))
        try:  # if this is cancelled, the messages that were written may be stored
            async with asyncio.timeout(max(0.0, deadline - time.monotonic())):
                async with self._writing:
                    await self._write(batch, waiting)
                if waiting.left:
                    await self._hear_of(waiting)
        except TimeoutError:
            pass
        return waiting.fates

    async def _hear_of(self, waiting: _Batch) -> None:
        """Wait for a batch's confirms.  Give up if none comes for long, or soon after the broker refused a message."""
        while not (await asyncio.wait({waiting.done}, timeout=LOOK_SECONDS))[0]:
            # A node that cannot reach the queue refuses one message after another, and takes long for each
            if Fate.REFUSED in waiting.fates:
                await asyncio.wait({waiting.done}, timeout=LOOK_SECONDS)
                return
            if self.silent_seconds >= SILENT_SECONDS and not await self.is_blocked():
                return

    async def _write(self, batch: Sequence[Outgoing], waiting: _Batch) -> None:
        """Send as many messages of a batch as the channel takes.  waiting: gets their fates."""
        start = 0
        try:
            while start < len(batch) and self.lost is None and self._has_room():
                payload, end = self._piece(batch, start)
                gone = asyncio.get_running_loop().create_future()
                # Cancelled here: the piece is not written, and its numbers are given to the next
                if not await self._queued(ChannelFrame(payload=payload, should_close=False, drain_future=gone)):
                    break
                self._expect_confirms(batch[start:end], waiting, start)
                start = end
                if start < len(batch):
                    await asyncio.wait({gone, self._end}, return_when=asyncio.FIRST_COMPLETED)
        finally:
            waiting.leave_out(len(batch) - start)

    def _expect_confirms(self, piece: Sequence[Outgoing], waiting: _Batch, start: int) -> None:
        """Number the messages of a piece that was sent.  start: the place of the first one in its batch."""
        if not self._unconfirmed:
            self._heard_at = time.monotonic()
        for place, one in enumerate(piece, start):
            self._published += 1
            self._unconfirmed[self._published] = waiting, place, len(one.body)
            self._unconfirmed_bytes += len(one.body)
            waiting.fates[place] = Fate.UNKNOWN
            if one.properties is not None:
                self._labelled.add(self._published, (one.exchange, one.routing_key, one.properties.message_id))

    def _has_room(self) -> bool:
        return len(self._unconfirmed) < MOST_UNCONFIRMED and self._unconfirmed_bytes < MOST_UNCONFIRMED_BYTES

    def _piece(self, batch: Sequence[Outgoing], start: int) -> tuple[bytes, int]:
        """Encode about 256 KiB of a batch from index `start` on, and also return the index of the next message."""
        frames, size, index = list[bytes](), 0, start
        while index < len(batch) and size < PIECE_BYTES:
            one = batch[index]
            number = self._published + 1 + index - start
            frames += publishing(one, channel=self.number, name=b"%d" % number, frame_max=self._frame_max)
            size += len(one.body) + len(one.headers)
            index += 1
        return b"".join(frames), index

    async def _put(self, payload: bytes) -> None:
        if not await self._queued(ChannelFrame(payload=payload, should_close=False)):
            raise ConnectionLost(str(self.lost))

    async def _queued(self, frame: ChannelFrame) -> bool:
        """Send a frame when there is room for it.  If the channel ends before, send nothing, and return False."""
        queue = self.write_queue
        while self.lost is None:
            if not queue.full():
                queue.put_nowait(frame)
                return True
            nothing = ChannelFrame(payload=b"", should_close=False)  # it waits for room, and takes it for a moment
            room = asyncio.ensure_future(queue.put(nothing))
            try:
                await asyncio.wait({room, self._end}, return_when=asyncio.FIRST_COMPLETED)
            finally:
                room.cancel()
        # Another channel may have the number of this one by now, and the frame would end the connection
        return False

    async def _on_return_frame(self, frame: commands.Basic.Return) -> None:
        name = (await self._content(0, False, "")).name
        if numbers := self._labelled.having((frame.exchange, frame.routing_key, name)):
            # Of several attempts that look alike, nobody knows which one this is
            self._returned |= dict.fromkeys(numbers, Fate.RETURNED if len(numbers) == 1 else Fate.UNKNOWN)
        elif name is not None and name.isdecimal():
            self._returned[int(name)] = Fate.RETURNED

    async def _on_confirm_frame(self, frame: Any) -> None:
        tag, fate = frame.delivery_tag, Fate.CONFIRMED if isinstance(frame, commands.Basic.Ack) else Fate.REFUSED
        self._heard_at = time.monotonic()
        if not frame.multiple:
            self._conclude(tag, fate)
            return
        for number in list(self._unconfirmed):  # they are in order
            if number > tag:
                break
            self._conclude(number, fate)

    def _conclude(self, number: int, fate: Fate) -> None:
        known = self._unconfirmed.pop(number, None)
        if known is None:
            return
        if self._returned:
            fate = self._returned.pop(number, fate)
        if number in self._labelled.labels:
            self._labelled.remove(number)
        waiting, place, size = known
        self._unconfirmed_bytes -= size
        waiting.conclude(place, fate)

    async def idle(self, seconds: float) -> None:
        """Wait until all messages sent here are confirmed or the channel has ended, but at most `seconds`."""
        if outstanding := {batch.done for batch, _, _ in self._unconfirmed.values()}:
            await asyncio.wait(outstanding, timeout=seconds)

    @property
    def is_alive(self) -> bool:
        """Whether the channel is open and no confirm is long overdue."""
        return self.lost is None and self.connection.is_opened and self.silent_seconds < SILENT_SECONDS

    async def is_blocked(self) -> bool:
        """Return whether the broker reads nothing from the connection, because its memory or disk runs short."""
        try:
            async with asyncio.timeout(0.01):
                await self.connection.ready()
        except TimeoutError:
            return True
        return False

    @property
    def header_room(self) -> int:
        """How many bytes the headers of a message can have."""
        return self._frame_max - HEADER_OVERHEAD  # AMQP puts them all into one frame

    @property
    def silent_seconds(self) -> float:
        """How long no confirm has come although messages wait for one; 0 if no message waits."""
        return time.monotonic() - self._heard_at if self._unconfirmed else 0.0

    # --- consuming -------------------------------------------------------------------------------------------------

    async def consume(
        self, queue: str, *, prefetch: int | None, deliver: Callable[[Received], None], cancelled: Callable[[], None]
    ) -> None:
        """Begin to receive from a queue.  From then on, `deliver` is called with each delivery, in order.

        cancelled: called when the broker stops delivering, or when the channel ends.
        prefetch: how many deliveries may be unacknowledged at once.  None: they are not acknowledged, and may be lost.
        """
        self._deliver, self._cancelled = deliver, cancelled
        if prefetch is not None:
            await self.basic_qos(prefetch_count=prefetch)
        tag = f"reliamq-{self.number}"
        await self.rpc(commands.Basic.Consume(queue=queue, no_ack=prefetch is None, consumer_tag=tag))

    async def consume_more(self, queue: str, turn: int) -> None:
        """Replace the queue's single active consumer, to receive `prefetch` more while all deliveries stay held.

        turn: 1 for the first call on this channel, and so on.  Needs RabbitMQ 4.0, where the priority lets the new
        consumer pass other readers that wait.  They would get only the rest of the queue.
        """
        old, new = (f"reliamq-{self.number}" + (f"-{each:06}" if each else "") for each in (turn - 1, turn))
        await self.rpc(commands.Basic.Consume(queue=queue, consumer_tag=new, arguments={"x-priority": 1}))
        await self.rpc(commands.Basic.Cancel(consumer_tag=old))

    def hand_on_no_more(self) -> None:
        """Ignore further deliveries."""
        self._deliver = None  # the broker delivers their messages again after the channel is closed

    async def _on_deliver_frame(self, frame: commands.Basic.Deliver) -> None:
        received = await self._content(frame.delivery_tag or 0, bool(frame.redelivered), frame.routing_key or "")
        if self._deliver is not None:
            self._deliver(received)

    async def _on_cancel_frame(self, frame: commands.Basic.Cancel | commands.Basic.CancelOk) -> None:
        if isinstance(frame, commands.Basic.Cancel) and self._cancelled is not None:
            self._cancelled()

    async def _content(self, tag: int, redelivered: bool, routing_key: str) -> Received:
        header = await self._get_frame()
        if not isinstance(header, ContentHeader):
            raise ConnectionLost(f"a content header was expected, not {header!r}")
        parts, left = list[bytes](), header.body_size
        while left > 0:
            part = await self._get_frame()
            if not isinstance(part, ContentBody):
                raise ConnectionLost(f"a body was expected, not {part!r}")
            parts.append(part.value)
            left -= len(part.value)
        body = parts[0] if len(parts) == 1 else b"".join(parts)
        properties = header.properties
        headers, name = properties.headers or {}, properties.message_id
        return Received(tag, redelivered, properties.content_type, headers, body, name, routing_key, properties)

    async def ack(self, tags: Sequence[int], *, up_to: int | None = None) -> None:
        """Acknowledge the deliveries with these tags, and all up to `up_to`."""
        frames = [_settle(self.number, ACK, up_to, MULTIPLE)] if up_to is not None else []
        frames += [_settle(self.number, ACK, tag, 0) for tag in tags]
        await self._put(b"".join(frames))  # no answer comes, but flush() waits until the broker has read it

    async def requeue(self, tag: int) -> None:
        """Give a delivery back, so that the broker delivers its message again at once.  tag: its number."""
        await self._put(_settle(self.number, NACK, tag, REQUEUE))

    async def requeue_up_to(self, tag: int) -> None:
        """Give back the delivery with this number, and all before it that are not acknowledged."""
        await self._put(_settle(self.number, NACK, tag, REQUEUE | MULTIPLE))

    async def flush(self, prefetch: int) -> None:
        """Wait until the broker has read all that was sent on this channel.  prefetch: as given to `consume`."""
        await self.basic_qos(prefetch_count=prefetch)  # it changes nothing, and the broker answers in order

    # --- its end ---------------------------------------------------------------------------------------------------

    async def finish(self) -> None:
        """Close the channel, and call none of the functions that were given to `consume`."""
        self.lost, self._deliver, self._cancelled = self.lost or "closed", None, None
        await self.close(ConnectionLost("closed"))

    async def _on_close_frame(self, frame: commands.Channel.Close) -> None:
        self.closed_for = frame.reply_code
        self.lost = f"the broker closed the channel: {frame.reply_code} {frame.reply_text}"
        if timeout := TIMEOUT.search(frame.reply_text or ""):
            self.lost += (
                f"; set 'ack_timeout_seconds' to {int(timeout[1]) / 1000:g}, or a longer consumer_timeout there"
            )
        await super()._on_close_frame(frame)

    def _ended(self, closing: asyncio.Future[Any]) -> None:
        error = None if closing.cancelled() else closing.exception()
        if isinstance(error, asyncio.CancelledError):  # this is how aiormq ends a connection without heartbeats
            self.lost = self.lost or "the connection to the broker ended"
        self.lost = self.lost or (repr(error) if error is not None else "closed")
        unconfirmed, self._unconfirmed = self._unconfirmed, {}
        for batch, index, _ in unconfirmed.values():
            batch.conclude(index, Fate.UNKNOWN)
        if self._cancelled is not None:
            self._cancelled()


def _settle(channel: int, method: int, tag: int, bits: int) -> bytes:
    return _settling.pack(1, channel, 13, 60, method, tag, bits, 0xCE)


async def open_channel(connection: Connection, *, confirms: bool = False) -> Channel:
    """Open a channel, however long it takes.  confirms: whether the broker confirms what is published on it."""
    number = next(each for each in range(1, 65536) if each not in connection.channels)
    channel = Channel(connection, number, confirms=confirms)
    connection.channels[number] = channel
    await channel.open()
    return channel
