"""Wakes relays in other processes when messages were committed, by LISTEN and NOTIFY of PostgreSQL.

This only saves time, because relays poll as well.  It needs a trigger, which has a price: in the whole server, only one
transaction that notifies can commit at a time (`PreCommit_Notify` in PostgreSQL's `async.c`).
"""

from __future__ import annotations

import asyncio
import logging
import zlib
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from sqlalchemy import URL, Connection, Engine
from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.database import full_name
from reliamq.database.credentials import current_url, has_provider
from reliamq.database.postgresql import libpq_options
from reliamq.database.urls import parse_url
from reliamq.outbox.table import outbox_tables
from reliamq.outbox.wakeup import wake_relays
from reliamq.runtime.tasks import background_tasks
from reliamq.settings import DEFAULT_TABLES, TableSettings
from reliamq.spi import ConfigurationError, MissingExtra

__all__ = ["create_notify_trigger", "create_notify_trigger_async", "drop_notify_trigger", "listening"]

logger = logging.getLogger("reliamq.outbox")
AGAIN_SECONDS = 1.0
PROBE_SECONDS = 30.0
"""After so much silence a statement tests the connection, because a half-open one would be silent for ever."""


def create_notify_trigger(engine: Engine, *, tables: TableSettings = DEFAULT_TABLES) -> None:
    """Create a trigger in PostgreSQL that wakes relays in all processes when messages were committed.

    It wakes only relays that have the setting `relay.listen`.  tables: the prefix and the schema of the outbox.
    Raises ConfigurationError on another database.
    """
    with engine.begin() as connection:
        _create(connection, tables)


async def create_notify_trigger_async(engine: AsyncEngine, *, tables: TableSettings = DEFAULT_TABLES) -> None:
    """Create the trigger that wakes relays, with an async engine; see `create_notify_trigger`."""
    async with engine.begin() as connection:
        await connection.run_sync(_create, tables)


def drop_notify_trigger(engine: Engine, *, tables: TableSettings = DEFAULT_TABLES) -> None:
    """Undo `create_notify_trigger`.  Relays then find the messages of other processes only by polling."""
    with engine.begin() as connection:
        _drop(connection, tables)


def _create(connection: Connection, tables: TableSettings) -> None:
    _drop(connection, tables)
    table, trigger, function = _names(connection, tables)
    connection.exec_driver_sql(
        f"""CREATE FUNCTION {function}() RETURNS trigger LANGUAGE plpgsql AS
    $$ BEGIN PERFORM pg_notify('{_channel(tables)}', ''); RETURN NULL; END $$"""
    )
    connection.exec_driver_sql(
        f"CREATE TRIGGER {trigger} AFTER INSERT ON {table} FOR EACH STATEMENT EXECUTE FUNCTION {function}()"
    )


def _drop(connection: Connection, tables: TableSettings) -> None:
    if connection.dialect.name != "postgresql":
        raise ConfigurationError(f"NOTIFY is PostgreSQL's; on {connection.dialect.name} relays poll")
    table, trigger, function = _names(connection, tables)
    connection.exec_driver_sql(f"DROP TRIGGER IF EXISTS {trigger} ON {table}")
    connection.exec_driver_sql(f"DROP FUNCTION IF EXISTS {function}()")


def _names(connection: Connection, tables: TableSettings) -> tuple[str, str, str]:
    """Return the names of the outbox, of its trigger and of the trigger's function, as statements have them."""
    outbox = outbox_tables(tables).message
    table = full_name(connection, outbox)
    return table, f"{outbox.name}_notify", f"{table}_notify"


def _channel(tables: TableSettings) -> str:
    """Return the name of the channel on which an outbox tells of new messages."""
    name = outbox_tables(tables).message.name
    # A channel belongs to no schema, and its name has no room for that of the schema
    return name if tables.schema is None else f"{name}_{zlib.crc32(tables.schema.encode()):08x}"


@asynccontextmanager
async def listening(url: str, tables: TableSettings = DEFAULT_TABLES) -> AsyncIterator[None]:
    """While the `with` block runs, wake the relays of this process when the database reports new messages.

    Raises ConfigurationError if `url` is no PostgreSQL URL that psycopg takes, MissingExtra if psycopg is missing.
    """
    place = parse_url(url)
    if place.get_backend_name() != "postgresql":
        raise ConfigurationError(f"relay.listen needs PostgreSQL, and the database is {place.get_backend_name()}")
    try:
        import psycopg
    except ImportError as error:
        raise MissingExtra("postgresql", "psycopg", "pip install 'reliamq[postgres]'") from error
    if not has_provider(url):
        await _conninfo(psycopg, url)  # a wrong URL is refused at startup
    async with background_tasks(_listen_for_ever(psycopg, url, tables)):
        yield


async def _conninfo(psycopg: Any, url: str) -> str:
    """Return psycopg's connection string for a URL, with current credentials."""
    place: URL = await asyncio.to_thread(current_url, url, is_async=True) if has_provider(url) else parse_url(url)
    place = place.set(drivername="postgresql+psycopg")
    try:
        # SQLAlchemy's URLs name several hosts in another way than PostgreSQL's
        options = place.get_dialect()().create_connect_args(place)[1]
        return str(psycopg.conninfo.make_conninfo(**libpq_options(options)))
    except psycopg.ProgrammingError as error:
        raise ConfigurationError(f"relay.listen connects by psycopg, which does not take this URL: {error}") from error


async def _listen_for_ever(psycopg: Any, url: str, tables: TableSettings) -> None:
    while True:
        try:
            async with await psycopg.AsyncConnection.connect(
                await _conninfo(psycopg, url), autocommit=True, prepare_threshold=None
            ) as connection:
                await connection.execute(f"LISTEN {_channel(tables)}")
                wake_relays(tables)  # messages may have come while nobody listened
                while True:
                    async for _ in connection.notifies(timeout=PROBE_SECONDS):
                        wake_relays(tables)
                    await connection.execute("SELECT 1")
        except (psycopg.Error, OSError) as error:
            said = (str(error) or repr(error)).splitlines()[0]
            logger.warning("PostgreSQL cannot tell of new messages, so the relay only polls for now: %s", said)
            await asyncio.sleep(AGAIN_SECONDS)
