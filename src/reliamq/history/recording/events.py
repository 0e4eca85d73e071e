"""Adds rows to `reliamq_history_event`, and deletes them when they expire."""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial
from typing import Any

from sqlalchemy import delete, insert, select

from reliamq.database import now_seconds, permanent_errors
from reliamq.history.storage.sources import Source
from reliamq.idempotency.versions import retry_on_conflict
from reliamq.settings import Settings
from reliamq.spi import Message
from reliamq.spi.messages import MAX_ID_CHARACTERS
from reliamq.stores.history_tables import Event, history_tables, stored_key
from reliamq.telemetry.errors import storable

__all__ = ["EventRecord", "add_events", "delete_expired_events", "operator_event_retention"]

MAX_TYPE_CHARACTERS = 255
MAX_DETAIL_CHARACTERS = 2_000


@dataclass(slots=True)
class EventRecord:
    """An event that is not stored yet. It has no body.

    Attributes:
        event: What has happened.
        topic: The name of the topic.
        group: The name of the consumer group.
        message_id: The id as the broker has it, so with the tenant's prefix.
        message_type: The type with which the message was published.
        keep: How long the row is retained.
        key: The key as the broker has it.
        correlation_id: The message's `correlationid`.
        causation_id: The message's `causationid`.
        attempt: The number of the attempt.
        retry_delay: How long after the event the next attempt is due.
        detail: The error of a failed attempt, after redaction.
        created: When it happened, on the monotonic clock. `add_events` converts this to the database's clock.
    """

    event: Event
    topic: str
    group: str
    message_id: str
    message_type: str
    keep: timedelta
    key: bytes | None = None
    correlation_id: str | None = None
    causation_id: str | None = None
    attempt: int | None = None
    retry_delay: timedelta | None = None
    detail: str | None = None
    created: float = field(default_factory=lambda: time.monotonic())  # late, for a replaced clock

    @classmethod
    def from_message(cls, event: Event, message: Message, group: str, keep: timedelta) -> EventRecord:
        """Return an event that is happening now to a message, as the broker has it."""
        return cls(
            event,
            message.topic,
            group,
            message.id,
            message.type,
            keep,
            message.key,
            message.correlation_id,
            message.causation_id,
        )


def operator_event_retention(settings: Settings) -> timedelta:
    """Return how long to retain a drop, a replay or a repair: for as long as its message can be reconciled."""
    return max(settings.worker.processed_window, settings.outbox.keep, settings.history.keep)


async def add_events(source: Source, events: Sequence[EventRecord]) -> None:
    """Store events in the application's own tables, all or none.

    Raises:
        NotPermitted: The database user may not write to the table.
        ConfigurationError: The database URL is wrong.
        SQLAlchemyError: The table is missing, or the database failed. The events may or may not be stored.
        OSError: The database is unreachable.
    """
    if events:
        with permanent_errors(source.engine.url):
            await retry_on_conflict(partial(_insert, source, events))


async def delete_expired_events(source: Source, limit: int) -> int:
    """Delete up to `limit` expired events, and return how many. Raises the errors of `add_events`."""
    table = history_tables(source.tables).event
    expired = select(table.c.position).where(table.c.expires_at <= now_seconds()).order_by(table.c.expires_at)

    with permanent_errors(source.engine.url):
        async with source.reading.connect() as connection:  # avoids taking SQLite's write lock for nothing
            if await connection.scalar(expired.limit(1)) is None:
                return 0

        async with source.engine.begin() as connection:
            # Skipping locked rows lets several processes delete at once
            chunk = expired.limit(limit).with_for_update(skip_locked=True)
            positions = (await connection.scalars(chunk)).all()
            await connection.execute(delete(table).where(table.c.position.in_(positions)))
    return len(positions)


async def _insert(source: Source, events: Sequence[EventRecord]) -> None:
    async with source.engine.begin() as connection:
        now = float(await connection.scalar(select(now_seconds())) or 0.0)
        clock_offset = now - time.monotonic()

        rows = [_to_row(event, event.created + clock_offset) for event in events]
        await connection.execute(insert(history_tables(source.tables).event), rows)


def _to_row(record: EventRecord, happened_at: float) -> dict[str, Any]:
    return {
        "message_id": _fit(record.message_id, MAX_ID_CHARACTERS),
        "topic": record.topic,
        "group_name": record.group,
        "message_type": _fit(record.message_type, MAX_TYPE_CHARACTERS),
        "message_key": None if record.key is None else stored_key(record.key),
        "correlation_id": _fit(record.correlation_id, MAX_ID_CHARACTERS),
        "causation_id": _fit(record.causation_id, MAX_ID_CHARACTERS),
        "event": record.event.value,
        "happened_at": happened_at,
        "attempt": record.attempt,
        "retry_at": None if record.retry_delay is None else happened_at + record.retry_delay.total_seconds(),
        "detail": _fit(record.detail, MAX_DETAIL_CHARACTERS),
        "expires_at": happened_at + record.keep.total_seconds(),
    }


def _fit(text: str | None, width: int) -> str | None:
    """Make any text fit its column, so that one message from an external producer cannot fail a whole batch."""
    return None if text is None else storable(text)[:width]
