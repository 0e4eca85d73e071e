"""Deletes messages that every group has acknowledged, once the topic's retention has expired.

An unacknowledged message is never deleted (C9). The sweeper periodically stores a mark: the lowest cursor of the
topic's groups at that time. When a mark is older than the retention, the acknowledged messages up to it are deleted in
batches.
"""

from __future__ import annotations

import sqlite3
import time

from reliamq_embedded.rows import TOPIC_SHIFT

__all__ = ["HAS_NO_DELIVERY", "Sweeper"]

BATCH_SIZE = 2_000  # messages examined per transaction, which takes some tens of milliseconds
MARKS_PER_RETENTION = 64

# Messages that were skipped as unacknowledged are examined again after a delay that grows with their number
RESCAN_BASE_SECONDS = 1.0
RESCAN_SECONDS_PER_MESSAGE = 0.000_1

READ_TOPICS = """
    SELECT
        t.id,
        t.retention,
        coalesce((SELECT min(cursor) FROM group_ WHERE topic_id = t.id), t.last) AS floor,
        coalesce((SELECT max(at) FROM finished WHERE topic_id = t.id), 0) AS marked_at,
        coalesce((SELECT max(seq) FROM finished WHERE topic_id = t.id), t.id << :shift) AS marked,
        coalesce((SELECT max(seq) FROM finished WHERE topic_id = t.id AND at <= :now - t.retention), 0) AS expired
    FROM topic t
"""

MARK = "INSERT OR REPLACE INTO finished (topic_id, at, seq) VALUES (:topic, :now, :floor)"

DELETE_MARKS = "DELETE FROM finished WHERE topic_id = :topic AND seq < :expired"

FIND_BATCH_END = """
    SELECT count(*), max(seq)
    FROM (SELECT seq FROM message WHERE seq > :after AND seq <= :limit ORDER BY seq LIMIT :batch)
"""

HAS_NO_DELIVERY = """
    NOT EXISTS (
        SELECT 1
        FROM group_ g
        JOIN delivery d ON d.group_id = g.id AND d.position = message.seq
        WHERE g.topic_id = :topic
    )
    AND NOT EXISTS (SELECT 1 FROM delivery d WHERE d.seq = message.seq AND d.position <> d.seq)
"""

DELETE_MESSAGES = f"DELETE FROM message WHERE seq > :after AND seq <= :end AND {HAS_NO_DELIVERY}"


class Sweeper:
    """Deletes expired messages, and remembers its progress in each topic."""

    def __init__(self) -> None:
        self._swept: dict[int, int] = {}
        self._skipped = 0
        self._rescan_at = 0.0

    def has_work(self, connection: sqlite3.Connection, now: float) -> bool:
        """Return whether `sweep` would do anything. This takes only a few index lookups per topic."""
        if self._skipped and time.monotonic() >= self._rescan_at:
            self._swept.clear()
            self._skipped = 0

        return any(
            (floor > marked and _mark_is_due(retention, marked_at, now))
            or min(expired, floor) > self._swept.get(topic, 0)
            for topic, retention, floor, marked_at, marked, expired in _read_topics(connection, now)
        )

    def sweep(self, connection: sqlite3.Connection, now: float) -> bool:
        """Delete one batch of expired messages per topic, and return whether more may be left."""
        more = False
        for topic, retention, floor, marked_at, marked, expired in _read_topics(connection, now):
            if floor > marked and _mark_is_due(retention, marked_at, now):
                connection.execute(MARK, {"topic": topic, "now": now, "floor": floor})
                expired = floor if retention <= 0 else expired
            if expired:
                connection.execute(DELETE_MARKS, {"topic": topic, "expired": expired})
            more |= self._delete_batch(connection, topic, min(expired, floor))
        return more

    def _delete_batch(self, connection: sqlite3.Connection, topic: int, limit: int) -> bool:
        after = self._swept.get(topic, topic << TOPIC_SHIFT)
        if limit <= after:
            return False

        values = {"topic": topic, "after": after, "limit": limit, "batch": BATCH_SIZE}
        count, end = connection.execute(FIND_BATCH_END, values).fetchone()
        if count:
            deleted = connection.execute(DELETE_MESSAGES, {"topic": topic, "after": after, "end": end}).rowcount
            self._skipped += count - deleted
            self._rescan_at = time.monotonic() + RESCAN_BASE_SECONDS + self._skipped * RESCAN_SECONDS_PER_MESSAGE

        self._swept[topic] = end if count == BATCH_SIZE else limit
        return bool(count == BATCH_SIZE)


def _read_topics(connection: sqlite3.Connection, now: float) -> list[tuple[int, float, int, float, int, int]]:
    return connection.execute(READ_TOPICS, {"now": now, "shift": TOPIC_SHIFT}).fetchall()


def _mark_is_due(retention: float, marked_at: float, now: float) -> bool:
    return abs(now - marked_at) >= retention / MARKS_PER_RETENTION
