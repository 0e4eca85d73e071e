"""Declares and audits topics and consumer groups. Declaring never deletes anything or lowers a limit (S1)."""

from __future__ import annotations

import logging
import sqlite3
from collections.abc import Sequence
from dataclasses import replace

from reliamq.parts.data_loss import report_data_loss
from reliamq.spi import Durability, Finding, TopicSpec
from reliamq_embedded.audit import (
    READ_GROUP_NAMES,
    check_file,
    check_file_system,
    check_missing_file,
    check_topic,
    start_audit,
)
from reliamq_embedded.database import Database
from reliamq_embedded.groups import read_deleted_groups
from reliamq_embedded.rows import TOPIC_SHIFT

__all__ = ["EmbeddedStorage", "redeclare"]

logger = logging.getLogger(__name__)

CREATE_TOPIC = """
    INSERT INTO topic (id, name, last, retention, max_message_bytes)
    SELECT id, :name, id << :shift, :retention, :limit
    FROM (SELECT coalesce(max(id), 0) + 1 AS id FROM topic)
    WHERE true
    ON CONFLICT (name) DO NOTHING
"""

RAISE_LIMITS = """
    UPDATE topic
    SET retention = max(retention, :retention), max_message_bytes = max(max_message_bytes, :limit)
    WHERE name = :name
"""

CREATE_GROUP = """
    INSERT INTO group_ (topic_id, name, cursor)
    SELECT id, :group, iif(:earliest, id << :shift, last)
    FROM topic
    WHERE name = :name
    ON CONFLICT (topic_id, name) DO NOTHING
"""


class EmbeddedStorage:
    """The `reliamq.spi.Storage` of the embedded broker."""

    def __init__(self, database: Database, durability: Durability) -> None:
        self._database = database
        self._durability = durability

    async def declare(self, topics: Sequence[TopicSpec]) -> Sequence[Finding]:
        """Create missing topics and groups, and raise limits that are too low; see `reliamq.spi.Storage.declare`."""

        def job(connection: sqlite3.Connection) -> list[Finding]:
            audit = start_audit(topics, self._durability)
            for spec in topics:
                _create(connection, spec)
                check_topic(audit, connection, spec)
            return audit.findings

        async with self._database.opened():
            # Even after a cancellation, either all topics are created or none
            findings = await self._database.write(job, wakes=frozenset(spec.name for spec in topics))

        self._database.declared.update((spec.name, spec) for spec in topics)
        return findings

    async def audit(self, topics: Sequence[TopicSpec]) -> Sequence[Finding]:
        """Check the file and the topics; see `reliamq.spi.Storage.audit`."""
        location = self._database.location
        audit = start_audit(topics, self._durability)

        def job(connection: sqlite3.Connection) -> None:
            for spec in topics:
                check_topic(audit, connection, spec)
            if location.path is not None:
                check_file(audit, connection, location.path)
                check_file_system(audit, location.path)

        if self._database.is_missing:
            check_missing_file(audit, location, topics)
        else:
            async with self._database.opened():
                await self._database.read(job)
        return audit.findings


async def redeclare(database: Database, topic: str, own_group: str | None = None) -> bool:
    """Declare a topic again if the file has lost groups that this process declared, and return whether it had (S5).

    A group that was deleted on purpose is declared again only if it is `own_group`, that of the calling consumer (S7).
    """
    spec = database.declared.get(topic)
    if spec is None:
        return False

    def job(connection: sqlite3.Connection) -> bool:
        existing = {name for (name,) in connection.execute(READ_GROUP_NAMES, (topic,))}
        deleted = read_deleted_groups(connection, topic) - {own_group}
        groups = [group for group in spec.groups if group.name not in deleted]
        if all(group.name in existing for group in groups):
            return False

        # Another process may have declared the topic first, and published to it since
        _create(connection, replace(spec, groups=tuple(replace(group, start="earliest") for group in groups)))
        return True

    was_lost = await database.write(job, wakes=frozenset({topic}))
    if was_lost:
        report_data_loss(logger, f"topic '{topic}'", "the topic or its group is gone, and is declared again")
    return was_lost


def _create(connection: sqlite3.Connection, spec: TopicSpec) -> None:
    values = {
        "name": spec.name,
        "retention": spec.retention.total_seconds(),
        "limit": spec.max_message_bytes,
        "shift": TOPIC_SHIFT,
    }
    connection.execute(CREATE_TOPIC, values)
    connection.execute(RAISE_LIMITS, values)
    for group in spec.groups:
        connection.execute(CREATE_GROUP, {**values, "group": group.name, "earliest": group.start == "earliest"})
