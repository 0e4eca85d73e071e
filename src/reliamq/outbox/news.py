"""Finds out by one query which schemas of a PostgreSQL database have new rows in their outboxes.

Each INSERT draws a position from the outbox's sequence, and the catalog shows all sequences at once.  The query reads
no outbox, so a table that is locked or dropped does not break it.  This only saves time, because relays look anyway.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Mapping
from datetime import timedelta

import anyio
from sqlalchemy import text
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.outbox.wakeup import ringing
from reliamq.settings import TableSettings

__all__ = ["watch_schemas"]

logger = logging.getLogger("reliamq.outbox")
POSITIONS = text("SELECT schemaname, last_value FROM pg_sequences WHERE sequencename = :name")
AGAIN_SECONDS = 5.0
FACTOR, LONGEST_SECONDS = 20, 0.5
"""To spare the database, a pause lasts twenty times as long as the query before it, up to half a second."""


async def watch_schemas(
    engine: AsyncEngine, tables: TableSettings, poll: timedelta, wake: Callable[[str], None]
) -> None:
    """Call `wake` with each schema whose outbox got a row, committed or not, until cancelled.  poll: how often."""
    engine, known = engine.execution_options(isolation_level="AUTOCOMMIT"), dict[str, int | None]()
    with ringing(tables) as bell:
        while True:
            began = time.monotonic()
            for schema, last in (await _positions(engine, tables)).items():
                if known.get(schema) != last:
                    known[schema] = last
                    wake(schema)
            sparing = min(FACTOR * (time.monotonic() - began), LONGEST_SECONDS)
            with anyio.move_on_after(max(poll.total_seconds(), sparing)):
                await bell.wait()


async def _positions(engine: AsyncEngine, tables: TableSettings) -> Mapping[str, int | None]:
    """Return the last position that each schema's outbox gave out.  If the database fails, pause and return none."""
    try:
        async with engine.connect() as connection:
            found = await connection.execute(POSITIONS, {"name": f"{tables.prefix}outbox_position_seq"})
            return {one.schemaname: one.last_value for one in found}
    except (SQLAlchemyError, OSError) as error:
        logger.warning("the database does not tell which tenants have new rows: %s", str(error).partition("\n")[0])
        await anyio.sleep(AGAIN_SECONDS)
        return {}
