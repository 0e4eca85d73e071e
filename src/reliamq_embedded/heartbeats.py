"""Records which groups have consumers, so that a group in use is not deleted (S7). Deliveries do not depend on it."""

from __future__ import annotations

import logging
import sqlite3
import time
import uuid
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

from reliamq.runtime.polling import poll
from reliamq.runtime.tasks import background_tasks
from reliamq.spi import BrokerUnavailable, ConfigurationError
from reliamq_embedded.connection import has_table
from reliamq_embedded.database import Database

__all__ = ["TIMEOUT_SECONDS", "count_heartbeats", "has_heartbeat", "sending_heartbeats"]

logger = logging.getLogger(__name__)

CHECK_SECONDS = 1.0
INTERVAL_SECONDS = 20.0
TIMEOUT_SECONDS = 60.0

CREATE = """
CREATE TABLE IF NOT EXISTS heartbeat (
  consumer TEXT PRIMARY KEY, topic TEXT NOT NULL, group_name TEXT NOT NULL, at REAL NOT NULL
) WITHOUT ROWID"""
IS_RECENT = f"abs(at - :now) < {TIMEOUT_SECONDS}"  # the clock may have stepped back
WRITE = "INSERT OR REPLACE INTO heartbeat VALUES (:consumer, :topic, :group, :now)"
DELETE_EXPIRED = f"DELETE FROM heartbeat WHERE NOT {IS_RECENT}"
DELETE = "DELETE FROM heartbeat WHERE consumer = :consumer"
COUNT = f"SELECT count(*) FROM heartbeat WHERE topic = :topic AND group_name = :group AND {IS_RECENT}"


def has_heartbeat(connection: sqlite3.Connection, topic: str, group: str, now: float) -> bool:
    """Return whether a consumer of the group has a recent heartbeat. Those of version 0.2 and earlier send none."""
    return count_heartbeats(connection, topic, group, now) > 0


def count_heartbeats(connection: sqlite3.Connection, topic: str, group: str, now: float) -> int:
    """Return how many consumers of the group have a recent heartbeat."""
    if not has_table(connection, "heartbeat"):
        return 0
    return int(connection.execute(COUNT, {"topic": topic, "group": group, "now": now}).fetchone()[0])


@asynccontextmanager
async def sending_heartbeats(
    database: Database, topic: str, group: str, get_idle_seconds: Callable[[], float]
) -> AsyncIterator[None]:
    """Record a live consumer during the block, except while it does not receive, as in a pause.

    The record's removal is committed with or before the next write.
    """
    values = {"consumer": uuid.uuid4().hex, "topic": topic, "group": group}
    sent_at: float | None = None

    def write(connection: sqlite3.Connection) -> None:
        now = database.clock()
        connection.execute(CREATE)
        connection.execute(DELETE_EXPIRED, {"now": now})
        connection.execute(WRITE, {**values, "now": now})

    def remove() -> None:  # if this fails, the heartbeat expires
        database.write_later(lambda connection: connection.execute(DELETE, values).rowcount, wakes=frozenset())

    async def update() -> None:
        nonlocal sent_at
        if get_idle_seconds() > INTERVAL_SECONDS:
            if sent_at is not None:
                remove()
            sent_at = None
        elif sent_at is None or time.monotonic() >= sent_at + INTERVAL_SECONDS:
            sent_at = time.monotonic()
            try:
                await database.write(write, durable=False)
            except (BrokerUnavailable, ConfigurationError) as error:  # a full file must not stop the consumer
                logger.warning("group '%s' on '%s': cannot store a heartbeat; retrying: %s", group, topic, error)

    try:
        await update()
        updating = poll(update, CHECK_SECONDS, initial_delay=CHECK_SECONDS)
        async with background_tasks(updating, name="reliamq heartbeats"):
            yield
    finally:
        remove()
