"""Lists and deletes the consumer groups of a topic (S7).

A deleted group keeps its row as a tombstone, with the negated `topic_id`. That tells running processes that the file
has not lost the group. It also keeps SQLite from reusing the row id, which is all that a consumer of an early version
knows of its group: it would take the messages of the next new group.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Mapping, Sequence

from reliamq.spi import ConfigurationError, GroupListing
from reliamq_embedded.audit import READ_GROUP_NAMES
from reliamq_embedded.checkpoints import delete_checkpoint
from reliamq_embedded.database import Database
from reliamq_embedded.heartbeats import TIMEOUT_SECONDS, has_heartbeat
from reliamq_embedded.rows import LEASED

__all__ = ["delete_group", "list_groups", "read_deleted_groups"]

FIND_GROUP = f"""
    SELECT g.id, EXISTS (SELECT 1 FROM delivery WHERE group_id = g.id AND state = {LEASED} AND due_at > :now)
    FROM group_ g
    JOIN topic t ON t.id = g.topic_id
    WHERE t.name = :topic AND g.name = :group
"""
DELETE_DELIVERIES = "DELETE FROM delivery WHERE group_id = ?"
MARK_DELETED = "UPDATE OR REPLACE group_ SET topic_id = -topic_id WHERE id = ?"  # replaces an earlier tombstone
READ_DELETED = "SELECT g.name FROM topic t JOIN group_ g ON g.topic_id = -t.id WHERE t.name = ?"


async def list_groups(database: Database, topics: Sequence[str]) -> Mapping[str, GroupListing]:
    """See `reliamq.spi.ListsGroups.list_groups`."""

    def job(connection: sqlite3.Connection) -> dict[str, GroupListing]:
        return {
            topic: GroupListing(frozenset(name for (name,) in connection.execute(READ_GROUP_NAMES, (topic,))))
            for topic in topics
        }

    if database.is_missing:
        return dict.fromkeys(topics, GroupListing())
    async with database.opened():
        return await database.read(job)


async def delete_group(database: Database, topic: str, group: str) -> None:
    """Delete a group in one transaction; see `reliamq.spi.DeletesGroups.delete_group`."""

    def job(connection: sqlite3.Connection) -> None:
        now = database.clock()
        row = connection.execute(FIND_GROUP, {"topic": topic, "group": group, "now": now}).fetchone()
        if row is None:
            return

        group_id, has_lease = row
        if has_lease or has_heartbeat(connection, topic, group, now):
            raise ConfigurationError(
                f"group '{group}' on '{topic}' was not deleted, because it has a live consumer. Stop its workers; "
                f"a killed one counts for {TIMEOUT_SECONDS:g} s, and until its leases have expired"
            )

        connection.execute(DELETE_DELIVERIES, (group_id,))
        connection.execute(MARK_DELETED, (group_id,))
        delete_checkpoint(connection, topic, group)

    if not database.is_missing:
        async with database.opened():
            await database.write(job)


def read_deleted_groups(connection: sqlite3.Connection, topic: str) -> set[str]:
    """Return the names of the groups that were ever deleted from a topic. Some may have been declared again."""
    return {name for (name,) in connection.execute(READ_DELETED, (topic,))}
