"""Loads the chosen messages from their source, and publishes them to one consumer group.

A message keeps its id, so the inbox makes a second run harmless. It is addressed with `only_group`, like a replayed
dead letter, which also makes a broker that deduplicates by id deliver it again.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial

from reliamq.history.context import HistoryContext
from reliamq.history.recording.events import EventRecord, add_events, operator_event_retention
from reliamq.history.resending.throttle import open_throttle
from reliamq.history.storage.sources import Source
from reliamq.history.tracking.reader import DATABASE_ERRORS
from reliamq.history.tracking.sent_rows import load_sent_messages
from reliamq.history.tracking.spool import Reference, ReferenceList
from reliamq.parts.replays import as_replayed
from reliamq.runtime.ordered_sender import ordering_key, send_in_order
from reliamq.spi import Message
from reliamq.stores.history_tables import Event

__all__ = ["OutboxResender", "Resender"]

Load = Callable[[Sequence[Reference]], AsyncIterator[Mapping[int, Message]]]
"""Yields those of the messages that a source still has, by position, in ordered batches of a limited size."""


class Resender:
    """Publishes messages of one topic to one group, or to all groups if `group` is empty.

    Attributes:
        sent: How many messages the broker has confirmed.
        vanished: How many messages the source no longer had.
    """

    def __init__(self, context: HistoryContext, load: Load, topic: str, group: str) -> None:
        self.sent = 0
        self.vanished = 0
        self._context = context
        self._load = load
        self._topic = topic
        self._group = group

    async def run(self, references: ReferenceList, on_progress: Callable[[], None], *, is_throttled: bool) -> None:
        """Publish the messages while the application is open. Those of one key are sent in the order of positions.

        Raises:
            PublishError: The broker did not confirm a message. No later one with its key was sent.
            OSError: The database is unreachable. This may also be a SQLAlchemy error.
        """
        async with open_throttle(self._context, self._topic, self._group) as throttle:
            for page in references.pages():
                if is_throttled and self.sent:
                    await throttle.wait(on_progress)

                sent_before = self.sent
                async for batch in self._load(page):
                    await self._send_batch(batch)
                    on_progress()
                self.vanished += len(page) - (self.sent - sent_before)

    async def _send_batch(self, batch: Mapping[int, Message]) -> None:
        confirmed: dict[int, Message] = {}

        async def send(position: int) -> None:
            message = batch[position]
            addressed = replace(message, only_group=self._group) if self._group else as_replayed(message)
            await self._context.publish(addressed)
            confirmed[position] = message
            self.sent += 1

        try:
            await send_in_order(send, batch, key=lambda position: ordering_key(batch[position]))
        except Exception:  # a cancellation must not wait for the database
            await self._record(confirmed)
            raise
        await self._record(confirmed)

    async def _record(self, confirmed: Mapping[int, Message]) -> None:
        """Record the confirmed messages of a batch. A backfill leaves no record."""


class OutboxResender(Resender):
    """Publishes sent rows, and records `REPAIRED` events. It adds the confirmed rows to `sent_rows`, if that is given.

    Attributes:
        recording_error: Why some confirmed messages have no event, or None.
    """

    def __init__(
        self, context: HistoryContext, source: Source, topic: str, group: str, sent_rows: ReferenceList | None = None
    ) -> None:
        super().__init__(context, partial(load_sent_messages, source), topic, group)
        self.recording_error: Exception | None = None
        self._source = source
        self._sent_rows = sent_rows

    async def _record(self, confirmed: Mapping[int, Message]) -> None:
        if self._sent_rows is not None:
            self._sent_rows.extend((position, message.id) for position, message in confirmed.items())
        if not self._group:
            return

        keep = operator_event_retention(self._context.settings)
        messages = confirmed.values()
        events = [EventRecord.from_message(Event.REPAIRED, message, self._group, keep) for message in messages]
        try:
            await add_events(self._source, events)
        except DATABASE_ERRORS as error:  # the repair itself matters more than its record
            self.recording_error = error
