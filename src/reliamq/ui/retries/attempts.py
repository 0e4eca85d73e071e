"""Reads the last failed attempt of retrying messages from the history of one service or tenant."""

from __future__ import annotations

from collections.abc import Sequence

from sqlalchemy import select

from reliamq.database import has_table, now_seconds
from reliamq.history.storage.sources import RemoteSource, Source
from reliamq.history.storage.sql_store import SqlStore
from reliamq.history.storage.store import StoredEvent
from reliamq.stores.history_tables import Event, history_tables
from reliamq.ui.retries.results import MAX_MESSAGES

__all__ = ["find_scheduled_ids", "read_last_failures"]

MAX_EVENTS = 10_000


async def find_scheduled_ids(source: Source, topic: str, group: str, limit: int) -> Sequence[str]:
    """Return the messages whose next attempt is not due yet, according to the newest `limit` events of all groups."""
    table = history_tables(source.tables).event
    columns = table.c["message_id", "topic", "group_name", "retry_at"]
    newest = select(*columns).order_by(table.c.position.desc()).limit(limit).subquery().c
    is_scheduled = (newest.topic == topic, newest.group_name == group, newest.retry_at > now_seconds())
    query = select(newest.message_id).where(*is_scheduled).distinct().limit(MAX_MESSAGES + 1)

    async with source.reading.connect() as connection:
        if not await connection.run_sync(has_table, table):
            return []
        return (await connection.scalars(query)).all()


async def read_last_failures(
    source: Source | RemoteSource, topic: str, group: str, ids: Sequence[str]
) -> list[StoredEvent]:
    """Return the last event of each of these messages, if it is a failure with a next attempt."""
    if not ids:
        return []

    if isinstance(source, Source):
        events = await SqlStore(source).events(topic, group, ids, MAX_EVENTS)
    else:
        from reliamq.history.storage.remote.http_store import HttpStore  # it needs httpx, which is optional

        events = await HttpStore(source.client, source.tenant).events(topic, group, ids)

    in_order = sorted(events, key=lambda event: event.happened_at)
    last = {(event.message_id, event.message_type): event for event in in_order}
    return [event for event in last.values() if event.event == Event.FAILED and event.retry_at is not None]
