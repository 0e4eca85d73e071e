"""Republishes missing messages from their sent rows, to one consumer group.

A message keeps its id, so the inbox makes a second repair harmless. It is addressed with `only_group`, like a replayed
dead letter, which also makes a broker that deduplicates by id deliver it again.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterator, Sequence
from dataclasses import replace

from sqlalchemy import func, literal, select

from reliamq.history.context import HistoryContext
from reliamq.history.recording.events import EventRecord, add_events, operator_event_retention
from reliamq.history.storage.sources import Source
from reliamq.history.tracking.reader import DATABASE_ERRORS
from reliamq.outbox.claims.rows import COLUMNS, outbox_row
from reliamq.outbox.table import outbox_tables
from reliamq.parts.replays import as_replayed
from reliamq.runtime.tasks import run_concurrently
from reliamq.spi import CLAIM_BYTES, Message, PublishError
from reliamq.stores.history_tables import Event
from reliamq.topics.tenant import of_tenant

__all__ = ["Repair"]


class Repair:
    """Republishes the missing messages of one outbox to one group.

    Args:
        context: The application, which must be open.
        source: The outbox.
        group: The name of the group. If it is empty, all groups receive the messages.

    Attributes:
        republished: How many messages the broker has confirmed.
        vanished: How many messages no longer had a sent row.
        recording_error: Why some confirmed messages have no `REPAIRED` event, or None.
    """

    def __init__(self, context: HistoryContext, source: Source, group: str) -> None:
        self.republished = 0
        self.vanished = 0
        self.recording_error: Exception | None = None
        self._context = context
        self._source = source
        self._group = group
        self._sent = outbox_tables(source.tables).sent

    async def republish(self, missing: Sequence[tuple[int, str]]) -> Sequence[tuple[int, str]]:
        """Republish the messages with these positions and ids. Those of one key are sent in the order of positions.

        After an error or a cancellation, no message was sent before an earlier one of its key had been confirmed.

        Returns:
            Those of `missing` whose rows were found.

        Raises:
            PublishError: The broker did not confirm a message.
            OSError: The database is unreachable. This may also be a SQLAlchemy error.
        """
        republished_before = self.republished
        sizes = await self._sizes(missing)
        for positions in _split_by_size(sizes):
            await self._publish(await self._load(positions))
        self.vanished += len(missing) - (self.republished - republished_before)

        ids = dict(missing)
        return [(position, ids[position]) for position, _ in sizes]

    async def _sizes(self, missing: Sequence[tuple[int, str]]) -> Sequence[tuple[int, int]]:
        """Return the position and the body size of each row that still exists."""
        sent = self._sent.c
        ids = dict(missing)
        query = select(sent.position, sent.message_id, func.length(sent.body)).where(sent.position.in_(ids))

        async with self._source.reading.connect() as connection:
            rows = await connection.execute(query.order_by(sent.position))
        return [(position, size) for position, message_id, size in rows if ids[position] == message_id]

    async def _load(self, positions: Sequence[int]) -> Sequence[Message]:
        sent = self._sent.c
        columns = [literal(0) if name == "attempts" else sent[name] for name in COLUMNS]
        query = select(*columns).where(sent.position.in_(positions)).order_by(sent.position)

        async with self._source.reading.connect() as connection:
            rows = await connection.execute(query)

        tenant = self._source.tenant
        messages = [outbox_row(row).message for row in rows]
        if tenant is not None:
            messages = [of_tenant(tenant, message) for message in messages]
        return [
            replace(message, only_group=self._group) if self._group else as_replayed(message) for message in messages
        ]

    async def _publish(self, messages: Sequence[Message]) -> None:
        """Publish different keys concurrently, and record what the broker has confirmed."""
        events: list[EventRecord] = []
        errors: list[PublishError] = []
        keep = operator_event_retention(self._context.settings)

        async def publish_in_order(chain: Sequence[Message]) -> None:
            for message in chain:
                if errors:
                    return

                try:
                    await self._context.publish(message)
                except PublishError as error:  # raised once the messages in flight have their outcomes
                    errors.append(error)
                    return

                self.republished += 1
                if self._group:
                    events.append(EventRecord.from_message(Event.REPAIRED, message, self._group, keep))

        await run_concurrently(map(publish_in_order, _group_by_key(messages)))

        try:
            await add_events(self._source, events)
        except DATABASE_ERRORS as error:  # the repair itself matters more than its record
            self.recording_error = error

        if errors:
            raise errors[0]


def _split_by_size(sizes: Sequence[tuple[int, int]]) -> Iterator[Sequence[int]]:
    """Yield the positions in batches whose bodies exceed `CLAIM_BYTES` by at most one message."""
    batch: list[int] = []
    total = 0
    for position, size in sizes:
        batch.append(position)
        total += size
        if total >= CLAIM_BYTES:
            yield batch
            batch = []
            total = 0

    if batch:
        yield batch


def _group_by_key(messages: Sequence[Message]) -> Sequence[Sequence[Message]]:
    """Return the messages of each key in order. A message without a key is on its own."""
    chains: dict[Hashable, list[Message]] = {}
    for index, message in enumerate(messages):
        chains.setdefault(index if message.key is None else message.key, []).append(message)
    return list(chains.values())
