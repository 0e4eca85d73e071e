"""Records which groups have consumers, so that a group in use is not deleted (S7). Deliveries do not depend on it."""

from __future__ import annotations

import asyncio
import logging
import sqlite3
import uuid
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

from reliamq.runtime.tasks import background_tasks
from reliamq.spi import BrokerUnavailable, ConfigurationError
from reliamq_embedded.connection import has_table
from reliamq_embedded.database import Database

__all__ = ["TIMEOUT_SECONDS", "count_receiving", "has_heartbeat", "sending_heartbeats"]

logger = logging.getLogger(__name__)

INTERVAL_SECONDS = 20.0
TIMEOUT_SECONDS = 60.0
PAUSED_SECONDS = 10.0
PAUSED = " paused"
"""Follows the id of a consumer that has not tried to receive for `PAUSED_SECONDS`."""

CREATE = """
CREATE TABLE IF NOT EXISTS heartbeat (
  consumer TEXT PRIMARY KEY, topic TEXT NOT NULL, group_name TEXT NOT NULL, at REAL NOT NULL
) WITHOUT ROWID"""
IS_RECENT = f"abs(at - :now) < {TIMEOUT_SECONDS}"  # the clock may have stepped back
WRITE = "INSERT OR REPLACE INTO heartbeat VALUES (:consumer || :suffix, :topic, :group, :now)"
DELETE_EXPIRED = f"DELETE FROM heartbeat WHERE NOT {IS_RECENT}"
DELETE = f"DELETE FROM heartbeat WHERE consumer IN (:consumer, :consumer || '{PAUSED}')"
FIND = f"SELECT consumer FROM heartbeat WHERE topic = :topic AND group_name = :group AND {IS_RECENT}"


def has_heartbeat(connection: sqlite3.Connection, topic: str, group: str, now: float) -> bool:
    """Return whether a consumer of the group has a recent heartbeat. Those of version 0.2 and earlier send none."""
    return bool(_read_consumers(connection, topic, group, now))


def count_receiving(connection: sqlite3.Connection, topic: str, group: str, now: float) -> int:
    """Return how many consumers of the group have a recent heartbeat, and are not paused."""
    return sum(not consumer.endswith(PAUSED) for consumer in _read_consumers(connection, topic, group, now))


def _read_consumers(connection: sqlite3.Connection, topic: str, group: str, now: float) -> list[str]:
    if not has_table(connection, "heartbeat"):
        return []
    return [consumer for (consumer,) in connection.execute(FIND, {"topic": topic, "group": group, "now": now})]


@asynccontextmanager
async def sending_heartbeats(
    database: Database, topic: str, group: str, get_idle_seconds: Callable[[], float]
) -> AsyncIterator[None]:
    """Record a live consumer during the block. The record's removal is committed with or before the next write."""
    values = {"consumer": uuid.uuid4().hex, "topic": topic, "group": group}

    def write(connection: sqlite3.Connection) -> None:
        now = database.clock()
        suffix = PAUSED if get_idle_seconds() > PAUSED_SECONDS else ""
        connection.execute(CREATE)
        connection.execute(DELETE_EXPIRED, {"now": now})
        connection.execute(DELETE, values)
        connection.execute(WRITE, {**values, "suffix": suffix, "now": now})

    async def send() -> None:
        try:
            await database.write(write, durable=False)
        except (BrokerUnavailable, ConfigurationError) as error:  # a full file must not stop the consumer
            logger.warning("group '%s' on '%s': cannot store a heartbeat; retrying: %s", group, topic, error)

    async def send_periodically() -> None:
        while True:
            await asyncio.sleep(INTERVAL_SECONDS)
            await send()

    try:
        await send()
        async with background_tasks(send_periodically(), name="reliamq heartbeats"):
            yield
    finally:  # if this fails, the heartbeat expires
        database.write_later(lambda connection: connection.execute(DELETE, values).rowcount, wakes=frozenset())
