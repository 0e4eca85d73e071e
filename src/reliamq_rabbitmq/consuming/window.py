"""Tracks a partition's unacknowledged messages, and the acknowledgements and ledger updates that are still to be sent.

Nothing here awaits. The base class, which all backends use, decides which message is handled next. This module adds
RabbitMQ's delivery tags, and the attempt counts for the ledger.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass

from reliamq.parts.attempts import NONE, Attempts
from reliamq.parts.identity import identity_of
from reliamq.parts.watermark import Watermark
from reliamq.parts.window import Entry, Window
from reliamq.spi import Message
from reliamq_rabbitmq.consuming.spill import BodyStore
from reliamq_rabbitmq.wire.channel import Received

__all__ = ["PartitionWindow", "QueueEntry"]

AWAITING_REDELIVERY = 0
"""The delivery tag of a message that was requeued and has not been redelivered yet."""


@dataclass(slots=True)
class QueueEntry:
    """A message that this consumer has received and not finished.

    Attributes:
        message: The decoded message, possibly without its body; see `PartitionWindow.message_of`.
        tag: Its delivery tag.
        since: When it was delivered, in seconds on the monotonic clock.
        tracking_id: Identifies it here and in the ledger, and is stable across redeliveries. This is the message id,
            except on external topics.
        position: Its position in the window.
    """

    message: Message
    tag: int
    since: float
    tracking_id: str
    position: int = 0


class PartitionWindow(Window[QueueEntry]):
    """The unacknowledged messages of one partition.

    Args:
        restored: The attempts from the ledger, by tracking id. The ledger adds to this while it is still being read.
        after_crash: Whether a previous owner of the partition crashed or lost its connection.
        clock_offset: Returns how many seconds the wall clock, which ledgers use, is ahead of the monotonic clock.
        bodies: Keeps the messages within the memory budget. Without it, all stay in memory.

    Attributes:
        caught_up: True after the first new message. Redeliveries arrive first, so none is still in flight.
    """

    def __init__(
        self,
        restored: dict[str, Attempts],
        *,
        after_crash: bool,
        clock_offset: Callable[[], float],
        bodies: BodyStore | None = None,
    ) -> None:
        super().__init__()
        self._bodies = bodies
        self._restored = restored
        self.after_crash = after_crash
        self._clock_offset = clock_offset
        self._positions = itertools.count(1)
        self._watermark = Watermark()
        self._by_tracking_id: dict[
            str, list[Entry[QueueEntry]]
        ] = {}  # a message that was published twice has two entries
        self._renewing: dict[str, list[Entry[QueueEntry]]] = {}
        self._finished_early: set[int] = set()  # positions of messages that finished while they awaited redelivery
        self._pending_acks: list[int] = []
        self._changed: dict[str, Entry[QueueEntry]] = {}
        self._ended: list[str] = []
        self.caught_up = False

    # --- deliveries ------------------------------------------------------------------------------------------------

    def add_delivery(
        self, received: Received, message: Message, carried: Attempts, *, now: float, tracking_id: str | None = None
    ) -> bool:
        """Add a delivery.

        Args:
            received: The delivery.
            message: The decoded message.
            carried: The attempts in the message's headers.
            now: The time on the monotonic clock.
            tracking_id: The message's tracking id, by default its id.

        Returns:
            Whether an acknowledgement or a ledger update must now be sent.
        """
        content = QueueEntry(message, received.tag, now, tracking_id or message.id)
        self._watermark.deliver(received.tag)
        if received.redelivered and (existing := self._find_existing(content)) is not None:
            return self._update_delivery(existing, received.tag, now)

        if not received.redelivered and not self.caught_up:
            self.caught_up = True
            self._ended += self._restored  # the messages of the remaining records no longer exist
            self._restored.clear()
        return self._add(received, content, self._restored.pop(content.tracking_id, carried), now)

    def _find_existing(self, content: QueueEntry) -> Entry[QueueEntry] | None:
        """Return the existing entry of a redelivered message, or None if it has none."""
        renewing = self._renewing.get(content.tracking_id)
        if renewing:  # this consumer requeued it
            return renewing.pop(0)

        # The broker may also requeue a message without notifying the consumer
        existing = self._by_tracking_id.get(content.tracking_id, ()) if self.caught_up else ()
        # Different messages can share a tracking id: those of several types with one id, and identical ones that an
        # external consumer requeued. Each must be handled.
        identity = identity_of(content.message)
        return next((entry for entry in existing if identity_of(entry.content.message) == identity), None)

    def _update_delivery(self, entry: Entry[QueueEntry], tag: int, now: float) -> bool:
        old_tag = entry.content.tag
        entry.content.tag = tag
        entry.content.since = now

        if old_tag != AWAITING_REDELIVERY:  # the queue has forgotten that delivery, but the channel has not
            self._finish(old_tag)
        if entry.position in self._finished_early:
            self._finished_early.discard(entry.position)
            self._finish(tag)
        return bool(self._pending_acks)

    def _add(self, received: Received, content: QueueEntry, attempts: Attempts, now: float) -> bool:
        content.position = next(self._positions)
        entry = Entry(content.position, content.message.key, content.message.size, content)
        if self._bodies is not None:
            content.message = self._bodies.add(content.position, content.message)

        entry.failures = attempts.failures
        entry.crashes = attempts.crashes
        entry.apart = attempts.gave_way

        due = attempts.due - self._clock_offset()
        waits = due > now  # then no handler has run since the retry was scheduled
        entry.due = due if waits else 0.0
        # A previous owner may have been handling a redelivered message when it crashed
        entry.redelivered = not waits and ((self.after_crash and received.redelivered) or attempts.redelivered)

        self._by_tracking_id.setdefault(content.tracking_id, []).append(entry)
        self.add(entry, waits=entry.apart or (waits and entry.key is None))
        if attempts.begun:
            self.note(entry)  # record that the attempt is over, so that a later crash is not blamed on this message
        return attempts.begun

    def message_of(self, content: QueueEntry) -> Message:
        """Return an unfinished message with its body, or raise OSError."""
        return content.message if self._bodies is None else self._bodies.load(content.position, content.message)

    # --- acknowledgements and ledger updates -----------------------------------------------------------------------

    def note(self, entry: Entry[QueueEntry]) -> None:
        """Schedule a ledger update for a message's attempts."""
        first = self._by_tracking_id[entry.content.tracking_id][0]
        if entry is first:  # the record belongs to the first of several duplicates
            self._changed[entry.content.tracking_id] = entry

    def forget(self, entry: Entry[QueueEntry]) -> None:
        """Schedule a finished message's acknowledgement, and the removal of its ledger record."""
        self._acknowledge(entry)
        if self._bodies is not None:
            self._bodies.remove(entry.position, entry.content.message)

        tracking_id = entry.content.tracking_id
        duplicates = self._by_tracking_id[tracking_id]
        duplicates.remove(entry)
        self._changed.pop(tracking_id, None)
        if duplicates:
            self._changed[tracking_id] = duplicates[0]  # the record described the finished duplicate
        else:
            del self._by_tracking_id[tracking_id]
            self._ended.append(tracking_id)

    def _acknowledge(self, entry: Entry[QueueEntry]) -> None:
        if entry.content.tag == AWAITING_REDELIVERY:
            self._finished_early.add(entry.position)
        else:
            self._finish(entry.content.tag)

    def _finish(self, tag: int) -> None:
        self._pending_acks.append(tag)
        self._watermark.finish(tag)

    def acks(self) -> tuple[int | None, Sequence[int]]:
        """Take the pending acknowledgements. Each delivery tag is returned only once.

        Returns:
            The tag to acknowledge with `multiple` set, or None, and the tags to acknowledge individually.
        """
        mark = self._watermark.advance() or 0
        finished = self._pending_acks
        self._pending_acks = []

        # Not `mark` itself: the broker closes the channel if a tag is acknowledged twice (AMQP 0-9-1, basic.ack)
        below = [tag for tag in finished if tag <= mark]
        return (max(below) if below else None), [tag for tag in finished if tag > mark]

    def changes(self) -> tuple[Mapping[str, Attempts], Sequence[str]]:
        """Take the pending ledger updates: new attempts by tracking id, and the ids whose records can be removed."""
        changed = self._changed
        ended = self._ended
        self._changed = {}
        self._ended = []

        current = {tracking_id: self._attempts(entry) for tracking_id, entry in changed.items()}
        kept = {tracking_id: attempts for tracking_id, attempts in current.items() if attempts != NONE}
        ended += [
            tracking_id for tracking_id in current if tracking_id not in kept
        ]  # a message without attempts needs no record
        return kept, [tracking_id for tracking_id in ended if tracking_id not in kept]

    def restore_changes(self, changed: Iterable[str], ended: Sequence[str]) -> None:
        """Put back the updates from `changes` that could not be written to the ledger."""
        for tracking_id in changed:
            if tracking_id in self._by_tracking_id:
                self._changed.setdefault(tracking_id, self._by_tracking_id[tracking_id][0])
        self._ended += ended

    @property
    def has_ledger_changes(self) -> bool:
        """Whether ledger updates are pending."""
        return bool(self._changed or self._ended)

    @property
    def expects_redeliveries(self) -> bool:
        """Whether a previous owner crashed or lost its connection, and some of its messages may still arrive."""
        return self.after_crash and not self.caught_up

    def unsettled_attempts(self) -> Mapping[str, Attempts]:
        """Return the attempts, by tracking id, of messages that an earlier delivery may have left unsettled.

        This includes ledger records whose messages have not been delivered to this consumer yet.
        """
        delivered = {entry.content.tracking_id: self._attempts(entry) for entry in self.entries() if entry.redelivered}
        return delivered | self._restored

    # --- renewing deliveries before the acknowledgement timeout ----------------------------------------------------

    def is_old(self, before: float) -> bool:
        """Return whether an unfinished message was delivered before this time on the monotonic clock."""
        return any(
            entry.content.tag != AWAITING_REDELIVERY and entry.content.since < before for entry in self.entries()
        )

    @property
    def is_renewing(self) -> bool:
        """Whether requeued messages are still awaiting redelivery."""
        return any(entry.content.tag == AWAITING_REDELIVERY for entries in self._renewing.values() for entry in entries)

    def renew(self) -> None:
        """Prepare for a new channel, on which the broker redelivers all unacknowledged messages in order.

        Handlers keep running. A message that finishes before its redelivery is acknowledged when that arrives. All
        other finished messages must have been acknowledged before this call.
        """
        late = [
            entry for entries in self._renewing.values() for entry in entries if entry.position in self._finished_early
        ]
        self._watermark = Watermark()
        self._renewing = {}
        for entry in sorted([*self.entries(), *late]):
            entry.content.tag = AWAITING_REDELIVERY
            self._renewing.setdefault(entry.content.tracking_id, []).append(entry)

    def _attempts(self, entry: Entry[QueueEntry]) -> Attempts:
        return Attempts(
            failures=entry.failures,
            crashes=entry.crashes,
            begun=entry.begun,
            gave_way=entry.apart,
            due=entry.due + self._clock_offset() if entry.due else 0.0,
            redelivered=entry.redelivered,
        )
