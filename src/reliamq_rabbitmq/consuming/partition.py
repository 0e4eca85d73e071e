"""Acquires one partition of a consumer group, consumes its queue, and releases it on a rebalance."""

from __future__ import annotations

import asyncio
import logging
import time
from contextlib import ExitStack, suppress

from aiormq.exceptions import ChannelNotFoundEntity

from reliamq.parts._revocation import cancel_revocation, is_drained, revoke
from reliamq.parts.pause import wait_for_event
from reliamq.parts.presence import Presence
from reliamq.parts.shares import foreign_message
from reliamq.runtime.tasks import background_tasks
from reliamq.runtime.ticks import aligned
from reliamq.spi import Message
from reliamq_rabbitmq.consuming.context import ConsumerContext
from reliamq_rabbitmq.consuming.ledger import Ledger, LedgerWriteError
from reliamq_rabbitmq.consuming.spill import BodyStore
from reliamq_rabbitmq.consuming.window import PartitionWindow, QueueEntry
from reliamq_rabbitmq.wire.attempts import decode_attempt_headers
from reliamq_rabbitmq.wire.channel import Channel, ConnectionLost, Received
from reliamq_rabbitmq.wire.connection import (
    CLIENT_ERRORS,
    await_reply,
    close_channel,
    describe_error,
    new_channel,
)
from reliamq_rabbitmq.wire.external import decode_external
from reliamq_rabbitmq.wire.journal import Journal, open_journal
from reliamq_rabbitmq.wire.records import decode_message, display_headers, fingerprint

__all__ = ["SLOW_FACTOR", "Partition"]

logger = logging.getLogger("reliamq.rabbitmq")
RELEASE_GRACE_SECONDS = 2.0
"""How long a release waits for deliveries whose handlers have not started, and for a handover slot."""
SUCCESSOR_SECONDS = 10.0
"""How long a partition waits for its next owner's marker, which cannot be published during a resource alarm."""
DRAIN_CHECK_SECONDS = 0.2
BLOCKED_CHECK_SECONDS = 2.0
"""How often a consumer that cannot finish reading or writing the ledger checks whether its connection is blocked."""
FLUSH_SECONDS = 5.0
"""How long closing a channel waits for the queue to apply its acknowledgements."""
MAINTENANCE_SECONDS = 30.0
SLOW_FACTOR = 6
"""A partition waits this many request timeouts for a slow broker, because acquiring it again would be more work."""


class Partition:
    """One consumer's ownership of one partition. The owner is the single active consumer of the partition's ledger.

    Args:
        context: The consumer's topic, group and connections.
        number: The partition's number in its group, from 0.
        member: The consumer's id.
        presence: The consumer's group membership, which is notified of new messages.

    Attributes:
        window: The unacknowledged messages, or None while this consumer does not own the partition.
        has_consumed: Whether the broker has accepted the consumer of its queue.
        retiring: Whether the partition is being released, so that no more messages are delivered or started.
        settled: Set whenever a delivery is settled.
    """

    def __init__(self, context: ConsumerContext, number: int, member: str, presence: Presence) -> None:
        self.number = number
        self._context = context
        self._presence = presence
        self._ledger = Ledger(context.settings.request_timeout_seconds, member)
        self._channel: Channel | None = None
        self._write_lock = asyncio.Lock()
        self._writes: set[asyncio.Task[None]] = set()
        self._ended = asyncio.Event()
        self._wakeup = asyncio.Event()
        self._journal: Journal | None = None
        self._moving: asyncio.Task[None] | None = None
        self._has_slot = False
        self._after_release = ExitStack()
        self._deletion: ChannelNotFoundEntity | None = None
        self._delivered_at = 0.0
        self.has_consumed = False
        self.window: PartitionWindow | None = None
        self.retiring = False
        self.settled = asyncio.Event()

    def __str__(self) -> str:
        return f"queue '{self._context.queue(self.number)}'"

    # --- lifecycle -------------------------------------------------------------------------------------------------

    async def hold(self) -> None:
        """Acquire the partition, consume from it until `retire` is called, and release it.

        If the call is cancelled, the next owner treats the messages as it would after a crash of this process.

        Raises:
            LedgerWriteError: The ledger could not be written. As with `CLIENT_ERRORS`, the partition is lost.
        """
        with self._after_release:
            await self._hold()

    async def _hold(self) -> None:
        context = self._context
        queue = context.ledger(self.number)
        async with open_journal(
            context.connection, context.settings, queue, self._ledger.handle_record, context.writer
        ) as journal:
            if not await self._acquire(journal):
                return

            lost = asyncio.ensure_future(journal.lost.wait())
            lost.add_done_callback(lambda _: self.lose())
            try:
                with context.pair.queues.watching((context.queue(self.number), queue), self._handle_check):
                    await self._serve(journal)
            finally:
                lost.cancel()

    async def _acquire(self, journal: Journal) -> bool:
        """Wait for ownership and read the ledger. Return False if the partition was reassigned in the meantime."""
        reading = asyncio.ensure_future(self._read_ledger(journal))
        ended = asyncio.ensure_future(self._ended.wait())
        try:
            await asyncio.wait({reading, ended}, return_when=asyncio.FIRST_COMPLETED)
            if reading.done():
                reading.result()
            return reading.done() and not self.retiring
        finally:
            reading.cancel()
            ended.cancel()

    async def _read_ledger(self, journal: Journal) -> None:
        """Read the partition's ledger, or as much of it as is possible during a resource alarm."""
        reading = asyncio.ensure_future(journal.read_all())
        try:
            while not (await asyncio.wait({reading}, timeout=BLOCKED_CHECK_SECONDS))[0]:
                # A blocked consumer cannot publish the marker that shows the end of the ledger. It consumes anyway,
                # because that frees memory and disk. It uses the records that it has read, removes none, and reads the
                # rest later. Until then it cannot know whether the previous owner has left, but the partition's queue
                # also has a single active consumer.
                if await self._context.writer.is_blocked():
                    await journal.read_until_quiet(BLOCKED_CHECK_SECONDS)
                    return

            reading.result()
            await self._ledger.open(journal)
        finally:
            reading.cancel()

    async def _serve(self, journal: Journal) -> None:
        bodies = BodyStore(self._context.worker.spill_file)
        window = PartitionWindow(
            self._ledger.restored, after_crash=self._ledger.crashed, clock_offset=_clock_offset, bodies=bodies
        )
        try:
            self._journal = journal
            self.window = window  # deliveries may arrive before `_consume` returns
            await self._consume()
            self.has_consumed = True
            self._presence.had_share = True
            self._presence.changed.set()

            await self._maintain(journal, window)
            if journal.lost.is_set():
                raise journal.failure()
            if not self.retiring or self._close_reason is not None:
                raise ConnectionLost(f"{self}: {self._close_reason or 'the broker cancelled the consumer'}")

            await self._release(journal, window)
        finally:
            self.cancel_move()
            self.window = None
            bodies.close()
            self._presence.changed.set()
            if self._channel is not None:
                await close_channel(self._channel)

    @property
    def _close_reason(self) -> str | None:
        return self._channel.lost if self._channel is not None else "closed"

    async def _consume(self) -> None:
        context = self._context
        channel = await new_channel(context.connection, context.settings)
        self._channel = channel

        queue = context.queue(self.number)
        prefetch = context.settings.prefetch
        consuming = channel.consume(queue, prefetch=prefetch, on_delivery=self._handle_delivery, cancelled=self.lose)
        await await_reply(consuming, context.settings.request_timeout_seconds)

    def retire(self) -> None:
        """Stop delivering messages, and start releasing the partition."""
        if not self.retiring:
            self.retiring = True
            self.lose()
            self.settled.set()

    def lose(self) -> None:
        """Stop consuming. The partition counts as lost unless `retire` was called."""
        self._ended.set()
        self._wakeup.set()

    # --- maintenance -----------------------------------------------------------------------------------------------

    async def _maintain(self, journal: Journal, window: PartitionWindow) -> None:
        """Maintain the partition until it is lost or must be released.

        Retries failed ledger writes, detects deleted queues, and renews deliveries before the acknowledgement timeout.
        """
        interval = min(self._context.settings.ack_timeout_seconds / 4, MAINTENANCE_SECONDS)
        while not self._ended.is_set():
            is_written = self._ledger.is_open and not window.has_ledger_changes
            await wait_for_event(self._wakeup, aligned(interval if is_written else BLOCKED_CHECK_SECONDS))
            self._wakeup.clear()
            if self._ended.is_set():
                return

            with suppress(LedgerWriteError):  # retried in the next round
                await self._catch_up(journal, window)
                await self._renew(window)

            if self._deletion is not None:
                raise self._deletion

    def _handle_check(self, deletion: ChannelNotFoundEntity | None) -> None:
        self._deletion = deletion
        if deletion is not None or (self.window is not None and self.window.has_ledger_changes):
            self._wakeup.set()

    async def _catch_up(self, journal: Journal, window: PartitionWindow) -> None:
        if not self._ledger.is_open and not await self._context.writer.is_blocked():
            await await_reply(journal.read_all(), self._context.settings.request_timeout_seconds)
            await self._ledger.open(journal)
            window.after_crash = window.after_crash or self._ledger.crashed
        await self.write()

    async def _renew(self, window: PartitionWindow) -> None:
        """Have old messages and ledger records redelivered before the broker's acknowledgement timeout expires."""
        before = time.monotonic() - self._context.settings.ack_timeout_seconds / 2
        if self._channel is not None and window.is_old(before):
            await self._renew_messages(self._channel, window)
        await self._ledger.renew(before, rewrite=not await self._context.writer.is_blocked())

    async def _renew_messages(self, channel: Channel, window: PartitionWindow) -> None:
        async with self._write_lock:
            await self._acknowledge(window)
            channel.ignore_deliveries()

            # Also acknowledge messages that finished meanwhile, because delivery tags are only valid on this channel
            while (pending := window.acks()) != (None, []):
                up_to, tags = pending
                await channel.ack(tags, up_to=up_to)

            window.renew()
            await self._flush_acknowledgements(channel)
            await close_channel(channel)
            # The queue has no other consumer, so the broker redelivers everything to this one, in order
            await self._consume()

    # --- rebalancing -----------------------------------------------------------------------------------------------

    def move(self, delay: float) -> None:
        """Hand the partition over to its next owner after a delay. Until `retiring` is set, it may deliver messages."""
        if self._moving is None and self._journal is not None and self.window is not None:
            self._moving = asyncio.create_task(self._move(self._journal, self.window, delay), name=f"move of {self}")

    def cancel_move(self) -> None:
        """Undo `move`, unless the partition is already being released."""
        if self._moving is not None and self.window is not None:
            self._moving.cancel()
            self._moving = None
            cancel_revocation(self.window)
            self._presence.changed.set()

    async def _move(self, journal: Journal, window: PartitionWindow, delay: float) -> None:
        await asyncio.sleep(delay)
        await wait_for_event(journal.contended, SUCCESSOR_SECONDS)
        await self._acquire_handover_slot()

        revoke(window)
        while not is_drained(window):
            self.settled.clear()
            await wait_for_event(self.settled, DRAIN_CHECK_SECONDS)
        self.retire()

    async def _acquire_handover_slot(self) -> None:
        self._after_release.callback(await self._context.worker.handovers.acquire())
        self._has_slot = True
        self._wakeup.set()

    async def _defer_while_empty(self, window: PartitionWindow) -> None:
        """Let a stopping worker first release the partitions in which messages are waiting."""
        if self._has_slot or any(window.entries()):
            return

        with suppress(TimeoutError):
            async with asyncio.timeout(RELEASE_GRACE_SECONDS), background_tasks(self._acquire_handover_slot()):
                while not self._has_slot and not any(window.entries()):
                    self._wakeup.clear()
                    await self._wakeup.wait()

    async def _release(self, journal: Journal, window: PartitionWindow) -> None:
        if self._presence.stopping:
            await self._defer_while_empty(window)
        if not is_drained(window):
            await self._wait_for_handlers(journal, window)
        await self._wait_for_renewed(window)
        window.release_all()  # no handler of these messages has started, and none will
        with suppress(LedgerWriteError):  # the next owner then treats more messages as possible poison messages
            await self.write()
            await self._ledger.close(window.unsettled_attempts(), clean=not window.expects_redeliveries)

        if self._channel is not None:
            await self._flush_acknowledgements(self._channel)

    async def _wait_for_handlers(self, journal: Journal, window: PartitionWindow) -> None:
        """Wait until each running handler finishes or its lease expires, and up to 2 seconds for other deliveries."""
        # If the next owner got such a message earlier, it would handle it again and count this attempt as a crash
        started_at = time.monotonic()
        while window.handed and not self._presence.stopping:
            left = started_at + RELEASE_GRACE_SECONDS - time.monotonic()
            if left <= 0 and not window.started:
                return
            if self._close_reason is not None:
                raise ConnectionLost(f"{self}: {self._close_reason}")

            self.settled.clear()
            # If the ledger is lost, the partition already has another consumer, which would get the requeued messages
            if not journal.lost.is_set() and not await self._context.writer.is_blocked():
                with suppress(LedgerWriteError):
                    await self._renew(window)
            await wait_for_event(self.settled, max(left, 0.1))

    async def _wait_for_renewed(self, window: PartitionWindow) -> None:
        """Wait briefly for the redelivery of requeued messages, because finished ones need it to be acknowledged."""
        with suppress(TimeoutError):
            async with asyncio.timeout(RELEASE_GRACE_SECONDS):
                while window.is_renewing:
                    self._wakeup.clear()
                    await self._wakeup.wait()

    # --- deliveries ------------------------------------------------------------------------------------------------

    def _handle_delivery(self, received: Received) -> None:
        if self.window is None:
            return

        external = self._context.external
        if external is None:
            message = self._decode(received)
            tracking_id = None
        else:
            message, tracking_id = decode_external(self._context.topic, received, external)

        self._delivered_at = time.monotonic()
        self._context.pair.answered_at = self._delivered_at
        carried = decode_attempt_headers(received.headers)
        if (
            self.window.add_delivery(received, message, carried, now=self._delivered_at, tracking_id=tracking_id)
            or self.retiring
        ):
            self._wakeup.set()
        self._presence.changed.set()

    def message_of(self, content: QueueEntry) -> Message:
        """Return a message of the window with its body, or raise OSError."""
        if self.window is None:
            raise ConnectionLost(f"{self} belongs to another consumer")
        return self.window.message_of(content)

    def _decode(self, received: Received) -> Message:
        """Decode a delivery. One that is not a CloudEvent becomes a message without a type."""
        topic = self._context.topic
        try:
            return decode_message(topic, received.content_type, received.body, received.headers)
        except KeyError, ValueError:
            position = f"{self.number}/{fingerprint(received)}"
            return foreign_message(topic, position, "rabbitmq", received.body, display_headers(received.headers))

    # --- acknowledgements and ledger updates -----------------------------------------------------------------------

    async def write(self) -> None:
        """Acknowledge finished messages, and write changed attempts to the ledger.

        If the call is cancelled, the write continues. During a resource alarm, the attempts are written later, and no
        error is raised.

        Raises:
            LedgerWriteError: The broker did not confirm the attempts. Any other error means that the partition is lost.
        """
        writing = asyncio.ensure_future(self._write_pending())
        self._writes.add(writing)  # the event loop keeps only a weak reference
        writing.add_done_callback(self._finish_write)
        await asyncio.shield(writing)

    def _finish_write(self, writing: asyncio.Task[None]) -> None:
        self._writes.discard(writing)
        if not writing.cancelled():
            writing.exception()  # if the caller was cancelled, `hold` still notices that the partition is lost

    async def _write_pending(self) -> None:
        async with self._write_lock:
            window = self.window
            if window is None:
                raise ConnectionLost(f"{self} belongs to another consumer")

            await self._acknowledge(window)
            changed, ended = window.changes()
            if not changed and not ended:
                return

            written = False
            try:
                # During a resource alarm, the changes exist only in this process, and a crash loses them
                if self._ledger.is_open and not (changed and await self._context.writer.is_blocked()):
                    await self._ledger.write(changed, ended)
                    written = True
            finally:
                if not written:
                    window.restore_changes(changed, ended)

    async def _acknowledge(self, window: PartitionWindow) -> None:
        """Acknowledge finished messages, and wait until the broker has read that. The queue may apply it later."""
        channel = self._channel
        if channel is None:
            raise ConnectionLost(f"{self} belongs to another consumer")

        up_to, tags = window.acks()
        if up_to is not None or tags:
            await channel.ack(tags, up_to=up_to)
            settings = self._context.settings
            seconds = SLOW_FACTOR * settings.request_timeout_seconds
            await await_reply(channel.flush(settings.prefetch), seconds, lambda: self._delivered_at)

    async def _flush_acknowledgements(self, channel: Channel) -> None:
        """Keep the broker from discarding acknowledgements when the channel closes."""
        context = self._context
        queue = context.queue(self.number)
        if context.external is not None and context.external.queue == queue:
            return  # it may lack a single active consumer, and then a second consumer would reorder its messages

        channel.ignore_deliveries()
        try:
            await await_reply(
                channel.flush_to_queue(queue), min(context.settings.request_timeout_seconds, FLUSH_SECONDS)
            )
        except CLIENT_ERRORS as error:
            text = "%s has not confirmed the last acknowledgements, so handled messages may be redelivered: %s"
            logger.warning(text, self, describe_error(error))


def _clock_offset() -> float:
    return time.time() - time.monotonic()
