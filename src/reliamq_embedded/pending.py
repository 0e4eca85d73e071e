"""Lists the messages that a group has not finished; see `reliamq.spi.pending`.

A message is pending if it is beyond the group's cursor, or has a delivery. It keeps its sequence number until it is
finished, so reading in pages by that number misses no message.
"""

from __future__ import annotations

import sqlite3
import time
from collections.abc import Mapping, Sequence
from typing import Any

from reliamq.parts.pending import NewListing, TopicGroup
from reliamq.spi import PendingListing
from reliamq_embedded.database import Database
from reliamq_embedded.rows import LEASED

__all__ = ["list_pending"]

PAGE_SIZE = 2000

GROUP = """
    SELECT g.id, g.cursor, t.last, (SELECT count(*) FROM delivery WHERE group_id = g.id)
    FROM group_ g
    JOIN topic t ON t.id = g.topic_id
    WHERE t.name = :topic AND g.name = :group
"""
# A delivery without a chain blocks no other message
IS_DEFERRED = f"d.chain IS NULL AND d.state <> {LEASED} AND d.due_at > :now"
DELIVERED = f"""
    SELECT d.seq, m.id, d.failures, {IS_DEFERRED}
    FROM delivery d
    JOIN message m ON m.seq = d.seq
    WHERE d.group_id = :group_id AND d.position > :after AND d.position = d.seq
    ORDER BY d.position LIMIT :limit
"""
# A non-blocking retry moves a delivery to another position, so these are read after the others
MOVED = f"""
    SELECT d.seq, m.id, d.failures, {IS_DEFERRED}
    FROM delivery d INDEXED BY delivery_moved
    JOIN message m ON m.seq = d.seq
    WHERE d.group_id = :group_id AND d.seq > :after AND d.position <> d.seq
    ORDER BY d.seq LIMIT :limit
"""
UNREAD = """
    SELECT seq, id, 0, 0 FROM message
    WHERE seq > :after AND seq <= :last AND coalesce(only_group, :group) = :group
    ORDER BY seq LIMIT :limit
"""


async def list_pending(
    database: Database, groups: Sequence[TopicGroup], new_listing: NewListing
) -> Mapping[TopicGroup, PendingListing]:
    """See `reliamq.spi.ListsPending.list_pending`."""
    if database.is_missing:
        return {}

    async with database.opened():
        found = {(topic, group): await _list_group(database, topic, group, new_listing()) for topic, group in groups}
    return {key: listing for key, listing in found.items() if listing is not None}


async def _list_group(database: Database, topic: str, group: str, listing: PendingListing) -> PendingListing | None:
    rows = await _read(database, GROUP, topic=topic, group=group)
    if not rows:
        return None

    ((group_id, cursor, last, delivered),) = rows
    if listing.may_read(max(0, last - cursor) + delivered):
        await _add_pages(database, listing, DELIVERED, after=0, group_id=group_id)
        await _add_pages(database, listing, MOVED, after=0, group_id=group_id)
        await _add_pages(database, listing, UNREAD, after=cursor, last=last, group=group)
    return listing


async def _add_pages(database: Database, listing: PendingListing, query: str, *, after: int, **values: object) -> None:
    while rows := await _read(database, query, after=after, limit=PAGE_SIZE, now=time.time(), **values):
        if not listing.may_read(len(rows)):
            return

        listing.count_read(len(rows), 0)
        for _, message_id, failures, is_deferred in rows:
            is_first_copy = message_id not in listing.ids
            listing.add(message_id, is_retrying=failures > 0)
            if not is_deferred:  # an id with several copies is deferred only if all of them are
                listing.deferred_ids.discard(message_id)
            elif is_first_copy:
                listing.mark_deferred(message_id)
        after = rows[-1][0]


async def _read(database: Database, query: str, **values: object) -> Sequence[Any]:
    def job(connection: sqlite3.Connection) -> Sequence[Any]:
        return connection.execute(query, values).fetchall()

    return await database.read(job)
