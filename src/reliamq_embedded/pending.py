"""Lists the messages that a group has not finished; see `reliamq.spi.pending`."""

from __future__ import annotations

import json
import sqlite3
from collections.abc import Mapping, Sequence

from reliamq.parts.pending import MAX_LISTED_MESSAGES, Listing, TopicGroup
from reliamq_embedded.database import Database

__all__ = ["list_pending"]

# One statement, so that it reads one snapshot
PENDING = """
    SELECT
        max(0, t.last - g.cursor - :limit) + max(0, (SELECT count(*) FROM delivery WHERE group_id = g.id) - :limit),
        (
            SELECT json_group_array(id) FROM message
            WHERE seq > g.cursor AND seq <= min(t.last, g.cursor + :limit) AND coalesce(only_group, g.name) = g.name
        ),
        (
            SELECT json_group_array(json_array(m.id, d.failures))
            FROM (SELECT seq, failures FROM delivery WHERE group_id = g.id LIMIT :limit) d
            JOIN message m ON m.seq = d.seq
        )
    FROM group_ g
    JOIN topic t ON t.id = g.topic_id
    WHERE t.name = :topic AND g.name = :group
"""


async def list_pending(database: Database, groups: Sequence[TopicGroup]) -> Mapping[TopicGroup, Listing]:
    """See `reliamq.spi.ListsPending.list_pending`."""

    def job(connection: sqlite3.Connection) -> dict[TopicGroup, Listing]:
        found = {(topic, group): _list_group(connection, topic, group) for topic, group in groups}
        return {key: listing for key, listing in found.items() if listing is not None}

    if database.is_missing:
        return {}
    async with database.opened():
        return await database.read(job)


def _list_group(connection: sqlite3.Connection, topic: str, group: str) -> Listing | None:
    row = connection.execute(PENDING, {"topic": topic, "group": group, "limit": MAX_LISTED_MESSAGES}).fetchone()
    if row is None:
        return None

    unlisted, unread, delivered = row
    listing = Listing(ids=set(json.loads(unread)), unlisted=unlisted)
    for message_id, failures in json.loads(delivered):
        listing.add(message_id, is_retrying=failures > 0)
    return listing
