"""Reports consumer lag, from each group's cursor and delivery rows."""

from __future__ import annotations

import json
import sqlite3
from collections.abc import Sequence
from datetime import datetime

from reliamq.runtime.client_cache import borrow
from reliamq.spi import GroupStatus, MemberStatus, TopicSpec
from reliamq_embedded.database import Database
from reliamq_embedded.heartbeats import count_receiving
from reliamq_embedded.rows import DEFERRED, LEASED, READY, REQUEUED, WAITING

__all__ = ["EmbeddedStatus"]

MAX_COUNTED = 10_000
"""At most this many messages after a group's cursor are counted. The topic's last sequence number is used to estimate
the rest.
"""

STATUS = f"""
    SELECT
        max(0, t.last - g.cursor - {MAX_COUNTED}),
        (
            SELECT count(*) FROM message
            WHERE seq > g.cursor AND seq <= min(t.last, g.cursor + {MAX_COUNTED})
                AND coalesce(only_group, g.name) = g.name
        ),
        (SELECT count(*) FROM delivery WHERE group_id = g.id),
        (
            SELECT count(*) FROM delivery
            WHERE group_id = g.id AND state IN ({WAITING}, {READY}, {DEFERRED}, {REQUEUED}) AND due_at > :now
        ),
        (SELECT count(*) FROM dead_letter WHERE topic = t.name AND group_name = g.name),
        (
            SELECT time FROM message
            WHERE seq = coalesce(
                (
                    SELECT seq FROM delivery
                    WHERE group_id = g.id AND NOT (state IN ({DEFERRED}, {REQUEUED}) AND due_at > :now)
                    ORDER BY position
                    LIMIT 1
                ),
                (
                    SELECT seq FROM message
                    WHERE seq > g.cursor AND seq <= t.last AND coalesce(only_group, g.name) = g.name
                    ORDER BY seq
                    LIMIT 1
                )
            )
        ),
        (
            SELECT json_group_array(DISTINCT owner) FROM delivery
            WHERE group_id = g.id AND state = {LEASED} AND due_at > :now
        )
    FROM group_ g
    JOIN topic t ON t.id = g.topic_id
    WHERE t.name = :topic AND g.name = :group
"""


class EmbeddedStatus:
    """The `reliamq.spi.StatusReader` of the embedded broker."""

    def __init__(self, database: Database) -> None:
        self._database = database

    async def read(self, topics: Sequence[TopicSpec]) -> Sequence[GroupStatus]:
        """See `reliamq.spi.StatusReader.read`."""

        def job(connection: sqlite3.Connection) -> list[GroupStatus]:
            now = self._database.clock()
            found = (_status(connection, spec.name, group.name, now) for spec in topics for group in spec.groups)
            return [status for status in found if status is not None]

        if self._database.is_missing:
            return []
        async with borrow(Database.opened, self._database):  # nothing else keeps it open in a supervisor
            return await self._database.read(job)


def _status(connection: sqlite3.Connection, topic: str, group: str, now: float) -> GroupStatus | None:
    row = connection.execute(STATUS, {"topic": topic, "group": group, "now": now}).fetchone()
    if row is None:
        return None

    estimated, counted, in_progress, retrying, dead_letters, oldest, owners = row
    age = None if oldest is None else max(0.0, now - datetime.fromisoformat(oldest).timestamp())

    # A consumer has a name only while it holds a lease. The heartbeats show how many others there are
    names = [f"member {number}" for number in sorted(json.loads(owners))]
    names += [
        f"idle member {number + 1}" for number in range(count_receiving(connection, topic, group, now) - len(names))
    ]
    members = tuple(map(MemberStatus, names))
    estimates = frozenset({"members", "unfinished"} if estimated else {"members"})
    return GroupStatus(topic, group, estimated + counted + in_progress, age, retrying, dead_letters, members, estimates)
