"""Detects with a single query which schemas of a PostgreSQL database have new outbox rows.

Each INSERT advances the outbox's sequence, and the catalog shows all sequences at once. The query reads no outbox, so a
locked or dropped table does not affect it. This only reduces latency, because relays also poll.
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

from reliamq.outbox.wakeup import register_wakeup
from reliamq.settings import TableSettings

__all__ = ["watch_schemas"]

logger = logging.getLogger("reliamq.outbox")
POSITIONS = text("SELECT schemaname, last_value FROM pg_sequences WHERE sequencename = :name")
RETRY_SECONDS = 5.0
THROTTLE_FACTOR = 20
"""To limit the load on the database, the interval is this multiple of the query time, up to `MAX_THROTTLE_SECONDS`."""
MAX_THROTTLE_SECONDS = 0.5


async def watch_schemas(
    engine: AsyncEngine, tables: TableSettings, poll: timedelta, wake: Callable[[str], None]
) -> None:
    """Report the schemas whose outbox has received a row, committed or not, until cancelled.

    Args:
        engine: The database.
        tables: The table prefix.
        poll: The minimum interval between queries, unless a commit in this process triggers one earlier.
        wake: Called with the name of each such schema.
    """
    engine = engine.execution_options(isolation_level="AUTOCOMMIT")
    known: dict[str, int | None] = {}

    with register_wakeup(tables) as wakeup:
        while True:
            started = time.monotonic()
            for schema, last in (await _read_positions(engine, tables)).items():
                if known.get(schema) != last:
                    known[schema] = last
                    wake(schema)

            throttle = min(THROTTLE_FACTOR * (time.monotonic() - started), MAX_THROTTLE_SECONDS)
            with anyio.move_on_after(max(poll.total_seconds(), throttle)):
                await wakeup.wait()


async def _read_positions(engine: AsyncEngine, tables: TableSettings) -> Mapping[str, int | None]:
    """Return the last assigned position of each schema's outbox. On a database error, sleep and return nothing."""
    try:
        async with engine.connect() as connection:
            rows = await connection.execute(POSITIONS, {"name": f"{tables.prefix}outbox_position_seq"})
            return {row.schemaname: row.last_value for row in rows}
    except (SQLAlchemyError, OSError) as error:
        logger.warning("cannot check which tenants have new outbox rows: %s", str(error).partition("\n")[0])
        await anyio.sleep(RETRY_SECONDS)
        return {}
