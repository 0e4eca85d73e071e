"""Receives from one share of a group's messages for a member, and hands the share over to the next member."""

from __future__ import annotations

import asyncio
import logging
import time
from contextlib import suppress

from aiormq.exceptions import ChannelNotFoundEntity

from reliamq.parts.pause import wait_for_event
from reliamq.parts.presence import Presence
from reliamq.parts.shares import foreign_message
from reliamq.spi import Message
from reliamq_rabbitmq.catalog.topology import NO_QUEUE
from reliamq_rabbitmq.consuming.ledger import Ledger, NotWritten
from reliamq_rabbitmq.consuming.place import Place
from reliamq_rabbitmq.consuming.window import ShareWindow
from reliamq_rabbitmq.wire.attempts import attempts_in
from reliamq_rabbitmq.wire.channel import Channel, ConnectionLost, Received
from reliamq_rabbitmq.wire.connection import FAILURES, answered, close_channel, new_channel, short_channel
from reliamq_rabbitmq.wire.foreign import read_foreign
from reliamq_rabbitmq.wire.journal import Journal, open_journal
from reliamq_rabbitmq.wire.records import fingerprint, message_of, readable

__all__ = ["Share"]

logger = logging.getLogger("reliamq.rabbitmq")
SETTLE_SECONDS = 2.0
"""After this time, a share that another member wants no longer waits for deliveries whose handlers have not started."""
BLOCKED_SECONDS = 2.0
"""How often a member that is still reading the ledger asks whether the broker's memory or disk runs short."""
LOOK_SECONDS = 10.0
"""How often the member checks that the share's queues exist."""


class Share:
    """Gets one share for a member, receives its messages, and hands it over when another member wants it.

    number: the number of the share in its group, from 0.  settled: an event that is set whenever a delivery has ended.
    window: the messages that this member has; None while it does not have the share.
    retiring: whether this member must hand the share over, so that no more messages are delivered or started.
    presence: the member in its group.  The share tells it of new messages, and asks it whether handlers still run.
    """

    def __init__(self, place: Place, number: int, member: str, presence: Presence) -> None:
        self.number, self._place, self._presence = number, place, presence
        self._ledger = Ledger(place.settings.request_timeout_seconds, member)
        self._channel: Channel | None = None
        self._writing = asyncio.Lock()
        self._writes = set[asyncio.Task[None]]()
        self._ended, self._woken = asyncio.Event(), asyncio.Event()
        self.window: ShareWindow | None = None
        self.retiring = False
        self.settled = asyncio.Event()

    def __str__(self) -> str:
        return f"queue '{self._place.queue(self.number)}'"

    # --- its life --------------------------------------------------------------------------------------------------

    async def hold(self) -> None:
        """Wait for the share, receive from it until `retire` is called, and leave it to the next member.

        Raises NotWritten or one of `FAILURES` if the share is lost.
        """
        place = self._place
        queue, came = place.ledger(self.number), self._ledger.came
        async with open_journal(place.connection, place.settings, queue, came, place.writer) as journal:
            if not await self._has_turn(journal):
                return
            lost = asyncio.ensure_future(journal.lost.wait())
            lost.add_done_callback(lambda _: self.lose())
            try:  # if this is cancelled, the next member treats the messages as after a crash of this process
                await self._serve(journal)
            finally:
                lost.cancel()

    async def _has_turn(self, journal: Journal) -> bool:
        """Wait for the share, read its ledger, and return whether this member should still have the share."""
        reading, ended = asyncio.ensure_future(self._read(journal)), asyncio.ensure_future(self._ended.wait())
        try:
            await asyncio.wait({reading, ended}, return_when=asyncio.FIRST_COMPLETED)
            if reading.done():
                reading.result()
            return reading.done() and not self.retiring
        finally:
            reading.cancel()
            ended.cancel()

    async def _read(self, journal: Journal) -> None:
        """Read the ledger of the share, or only a part of it while the broker's memory or disk runs short."""
        reading = asyncio.ensure_future(journal.read_all())
        try:
            while not (await asyncio.wait({reading}, timeout=BLOCKED_SECONDS))[0]:
                # A blocked member cannot ask the broker whether it has read the whole ledger.  It delivers messages all
                # the same, because handling them frees memory and disk.  It uses the attempts that it has read, removes
                # none, and reads the whole ledger later.  Until then it does not know whether the former member has
                # left, but the broker delivers the share's messages to only one member at a time.
                if await self._place.writer.is_blocked():
                    await journal.read_until_quiet(BLOCKED_SECONDS)
                    return
            reading.result()
            await self._ledger.open(journal)
        finally:
            reading.cancel()

    async def _serve(self, journal: Journal) -> None:
        window = ShareWindow(self._ledger.restored, suspicious=self._ledger.crashed, wall_ahead=_wall_ahead)
        try:
            self.window = window  # from now on messages may come
            await self._consume()
            self._presence.had_share = True
            self._presence.changed.set()
            await self._tend(journal, window)
            if journal.lost.is_set():
                raise journal.failure()
            if not self.retiring or self._lost is not None:
                raise ConnectionLost(f"{self}: {self._lost or 'the broker ended its consumer'}")
            await self._hand_over(journal, window)
        finally:
            self.window = None
            self._presence.changed.set()
            if self._channel is not None:
                await close_channel(self._channel)

    @property
    def _lost(self) -> str | None:
        return self._channel.lost if self._channel is not None else "closed"

    async def _consume(self) -> None:
        place = self._place
        self._channel = channel = await new_channel(place.connection, place.settings)
        queue, prefetch = place.queue(self.number), place.settings.prefetch
        consuming = channel.consume(queue, prefetch=prefetch, deliver=self._take_in, cancelled=self.lose)
        await answered(consuming, place.settings.request_timeout_seconds)

    def retire(self) -> None:
        """Begin to hand the share over to the next member."""
        if not self.retiring:
            self.retiring = True
            self.lose()
            self.settled.set()

    def lose(self) -> None:
        """Stop receiving from the share, which counts as lost unless `retire` was called."""
        self._ended.set()
        self._woken.set()

    # --- while it belongs to this member ---------------------------------------------------------------------------

    async def _tend(self, journal: Journal, window: ShareWindow) -> None:
        """Look after the share until this member loses it or must hand it over.

        Repeat failed ledger writes, look for deleted queues, and renew deliveries before their acknowledgement timeout.
        """
        often = min(self._place.settings.ack_timeout_seconds / 4, LOOK_SECONDS)
        looked_at = time.monotonic()
        while not self._ended.is_set():
            is_written = self._ledger.is_open and not window.owes_ledger
            await wait_for_event(self._woken, often if is_written else BLOCKED_SECONDS)
            self._woken.clear()
            if self._ended.is_set():
                return
            with suppress(NotWritten):  # it is written later
                await self._catch_up(journal, window)
                await self._renew(window)
            if time.monotonic() - looked_at >= LOOK_SECONDS:
                await self._look_for_queues()
                looked_at = time.monotonic()

    async def _look_for_queues(self) -> None:
        """Raise ChannelNotFoundEntity if the queue of the share or its ledger was deleted."""
        # The broker does not always tell the consumer of that.  It first lets the consumer try again (in its module
        # `rabbit_channel`), which may succeed while the queue is being deleted.
        place = self._place
        try:
            async with short_channel(place.connection, place.settings) as channel:
                for queue in (place.queue(self.number), place.ledger(self.number)):
                    await answered(channel.queue_declare(queue, passive=True), place.settings.request_timeout_seconds)
        except FAILURES as error:
            if isinstance(error, ChannelNotFoundEntity) and NO_QUEUE in str(error):
                raise
            logger.debug("%s: cannot look whether it is there: %r", self, error)

    async def _catch_up(self, journal: Journal, window: ShareWindow) -> None:
        if not self._ledger.is_open and not await self._place.writer.is_blocked():
            await answered(journal.read_all(), self._place.settings.request_timeout_seconds)
            await self._ledger.open(journal)
            window.suspicious = window.suspicious or self._ledger.crashed
        await self.write()

    async def _renew(self, window: ShareWindow) -> None:
        """Have old messages and ledger records delivered again, before the broker's acknowledgement timeout ends."""
        before = time.monotonic() - self._place.settings.ack_timeout_seconds / 2
        if self._channel is not None and window.is_old(before):
            await self._renew_messages(self._channel, window)
        await self._ledger.renew(before, rewrite=not await self._place.writer.is_blocked())

    async def _renew_messages(self, channel: Channel, window: ShareWindow) -> None:
        async with self._writing:
            await self._acknowledge(window)
            channel.hand_on_no_more()
            # Messages that ended meanwhile too: on the next channel their numbers belong to other messages
            while (left := window.acks()) != (None, []):
                await channel.ack(left[1], up_to=left[0])
            window.renew()
            await close_channel(channel)
            # Nobody else consumes the queue, so that the broker gives all of it back to this member, in order
            await self._consume()

    # --- when another member wants it ------------------------------------------------------------------------------

    async def _hand_over(self, journal: Journal, window: ShareWindow) -> None:
        await self._wait_for_handlers(journal, window)
        await self._wait_for_renewed(window)
        window.release_all()  # no handler of these messages has started, and none will
        with suppress(NotWritten):  # then the next member suspects more messages than it need
            await self.write()
            await self._ledger.close(window.suspects(), clean=not window.owes)

    async def _wait_for_handlers(self, journal: Journal, window: ShareWindow) -> None:
        """Wait until each started handler is done or its lease ends, and up to 2 seconds for all other deliveries."""
        # If another member got the message earlier, it would handle it again, and count the first start as a crash
        began = time.monotonic()
        while window.handed and not self._presence.stopping:
            left = began + SETTLE_SECONDS - time.monotonic()
            if left <= 0 and not window.started:
                return
            if self._lost is not None:
                raise ConnectionLost(f"{self}: {self._lost}")
            self.settled.clear()
            # Without its ledger the share has another consumer already, which would get what is given back here
            if not journal.lost.is_set() and not await self._place.writer.is_blocked():
                with suppress(NotWritten):
                    await self._renew(window)
            await wait_for_event(self.settled, max(left, 0.1))

    async def _wait_for_renewed(self, window: ShareWindow) -> None:
        """Wait briefly until the messages that were given back have come again."""
        # Only then can those that are finished be acknowledged
        with suppress(TimeoutError):
            async with asyncio.timeout(SETTLE_SECONDS):
                while window.is_renewing:
                    self._woken.clear()
                    await self._woken.wait()

    # --- from the broker -------------------------------------------------------------------------------------------

    def _take_in(self, received: Received) -> None:
        if self.window is None:
            return
        topic, foreign = self._place.topic, self._place.foreign
        message, name = (self._message(received), None) if foreign is None else read_foreign(topic, received, foreign)
        carried = attempts_in(received.headers)
        if self.window.take_in(received, message, carried, now=time.monotonic(), name=name) or self.retiring:
            self._woken.set()
        self._presence.changed.set()

    def _message(self, received: Received) -> Message:
        """Make a message of what the broker delivered, even if it is no CloudEvent."""
        topic = self._place.topic
        try:
            return message_of(topic, received.content_type, received.body, received.headers)
        except (KeyError, ValueError):
            place = f"{self.number}/{fingerprint(received)}"
            return foreign_message(topic, place, "rabbitmq", received.body, readable(received.headers))

    # --- to the broker ---------------------------------------------------------------------------------------------

    async def write(self) -> None:
        """Acknowledge finished messages, and write changed attempts to the ledger.

        Raises NotWritten if the broker does not confirm the attempts, and other errors if the share is lost.
        While the broker's memory or disk runs short, the attempts are written later, without an error.
        """
        writing = asyncio.ensure_future(self._write())
        self._writes.add(writing)  # the event loop itself would forget it
        writing.add_done_callback(self._written)
        await asyncio.shield(writing)  # if this is cancelled, everything is written all the same

    def _written(self, writing: asyncio.Task[None]) -> None:
        self._writes.discard(writing)
        if not writing.cancelled():
            writing.exception()  # where nobody waits for it any more, the share's end is known otherwise

    async def _write(self) -> None:
        async with self._writing:
            window = self.window
            if window is None:
                raise ConnectionLost(f"{self} belongs to another member")
            await self._acknowledge(window)
            changed, ended = window.changes()
            if not changed and not ended:
                return
            written = False
            try:
                # While the broker's memory or disk runs short, only this process has them, and a crash loses them
                if self._ledger.is_open and not (changed and await self._place.writer.is_blocked()):
                    await self._ledger.write(changed, ended)
                    written = True
            finally:
                if not written:
                    window.not_written(changed, ended)

    async def _acknowledge(self, window: ShareWindow) -> None:
        """Acknowledge finished messages, and wait until the broker has read that."""
        channel, settings = self._channel, self._place.settings
        if channel is None:
            raise ConnectionLost(f"{self} belongs to another member")
        up_to, tags = window.acks()
        if up_to is not None or tags:
            await channel.ack(tags, up_to=up_to)
            # The queue itself may learn it a moment later
            await answered(channel.flush(settings.prefetch), settings.request_timeout_seconds)


def _wall_ahead() -> float:
    return time.time() - time.monotonic()
