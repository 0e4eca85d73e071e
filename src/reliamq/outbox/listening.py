"""Wakes relays in other processes after a commit, with PostgreSQL's LISTEN and NOTIFY.

This only reduces latency, because relays also poll. It needs a trigger, which has a cost: across the whole server, only
one notifying transaction can commit at a time (`PreCommit_Notify` in PostgreSQL's `async.c`).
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
from reliamq.database.credentials import current_url, has_provider, login_options, source_of
from reliamq.database.faults import is_rejected_login
from reliamq.database.postgresql import libpq_options
from reliamq.database.urls import parse_url
from reliamq.outbox.table import outbox_tables
from reliamq.outbox.wakeup import wake_relays
from reliamq.parts.credentials import SOURCE_SETTINGS
from reliamq.runtime.tasks import background_tasks
from reliamq.settings import DEFAULT_TABLES, TableSettings
from reliamq.spi import ConfigurationError, MissingExtra

__all__ = ["create_notify_trigger", "create_notify_trigger_async", "drop_notify_trigger", "listening"]

logger = logging.getLogger("reliamq.outbox")
RECONNECT_SECONDS = 1.0
PROBE_SECONDS = 30.0
"""A statement probes the connection after this much silence, because a half-open connection stays silent forever."""


def create_notify_trigger(engine: Engine, *, tables: TableSettings = DEFAULT_TABLES) -> None:
    """Create a PostgreSQL trigger that wakes the relays of all processes when messages are committed.

    Only relays with the setting `relay.listen` are woken.

    Args:
        engine: The database.
        tables: The prefix and schema of the outbox.

    Raises:
        ConfigurationError: The database is not PostgreSQL.
    """
    with engine.begin() as connection:
        _create(connection, tables)


async def create_notify_trigger_async(engine: AsyncEngine, *, tables: TableSettings = DEFAULT_TABLES) -> None:
    """Create the trigger that wakes relays, with an async engine. See `create_notify_trigger`."""
    async with engine.begin() as connection:
        await connection.run_sync(_create, tables)


def drop_notify_trigger(engine: Engine, *, tables: TableSettings = DEFAULT_TABLES) -> None:
    """Undo `create_notify_trigger`. Relays then find the messages of other processes only by polling."""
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
        raise ConfigurationError(f"NOTIFY requires PostgreSQL; on {connection.dialect.name} relays poll")
    table, trigger, function = _names(connection, tables)
    connection.exec_driver_sql(f"DROP TRIGGER IF EXISTS {trigger} ON {table}")
    connection.exec_driver_sql(f"DROP FUNCTION IF EXISTS {function}()")


def _names(connection: Connection, tables: TableSettings) -> tuple[str, str, str]:
    """Return the SQL names of the outbox table, its trigger, and the trigger function."""
    outbox = outbox_tables(tables).message
    table = full_name(connection, outbox)
    return table, f"{outbox.name}_notify", f"{table}_notify"


def _channel(tables: TableSettings) -> str:
    """Return the name of the notification channel of an outbox."""
    name = outbox_tables(tables).message.name
    # Channels have no schema, and the name is too short to include the schema name, so it gets a checksum
    return name if tables.schema is None else f"{name}_{zlib.crc32(tables.schema.encode()):08x}"


@asynccontextmanager
async def listening(url: str, tables: TableSettings = DEFAULT_TABLES) -> AsyncIterator[None]:
    """Wake the relays of this process on each notification, while the `with` block runs.

    Raises:
        ConfigurationError: `url` is not a PostgreSQL URL that psycopg accepts.
        MissingExtra: psycopg is not installed.
    """
    parsed = parse_url(url)
    if parsed.get_backend_name() != "postgresql":
        raise ConfigurationError(f"relay.listen needs PostgreSQL, and the database is {parsed.get_backend_name()}")

    try:
        import psycopg
    except ImportError as error:
        raise MissingExtra("postgresql", "psycopg", "pip install 'reliamq[postgres]'") from error

    if not has_provider(url):
        await _conninfo(psycopg, url)  # rejects an invalid URL at startup
    async with background_tasks(_listen_forever(psycopg, url, tables)):
        yield


async def _conninfo(psycopg: Any, url: str) -> str:
    """Return psycopg's connection string for a URL, with the current credentials of Django's provider."""
    parsed: URL = await asyncio.to_thread(current_url, url, is_async=True) if has_provider(url) else parse_url(url)
    parsed = parsed.set(drivername="postgresql+psycopg").difference_update_query(SOURCE_SETTINGS)
    try:
        # SQLAlchemy URLs and libpq write host lists differently
        options = parsed.get_dialect()().create_connect_args(parsed)[1]
        return str(psycopg.conninfo.make_conninfo(**libpq_options(options)))
    except psycopg.ProgrammingError as error:
        raise ConfigurationError(f"relay.listen connects with psycopg, which rejects this URL: {error}") from error


async def _connect(psycopg: Any, url: str) -> Any:
    """Open the connection that listens. Raises psycopg's errors or OSError."""
    source = source_of(url)
    try:
        login = {} if source is None else login_options(await source.get())
    except ConfigurationError as error:  # the relay's own connections report it
        raise ConnectionError(str(error)) from error

    conninfo = await _conninfo(psycopg, url)
    try:
        return await psycopg.AsyncConnection.connect(conninfo, autocommit=True, prepare_threshold=None, **login)
    except psycopg.Error as error:
        if source is not None and is_rejected_login(error):
            source.rejected()
        raise


async def _listen_forever(psycopg: Any, url: str, tables: TableSettings) -> None:
    while True:
        try:
            async with await _connect(psycopg, url) as connection:
                await connection.execute(f"LISTEN {_channel(tables)}")
                wake_relays(tables)  # messages may have been committed while disconnected
                while True:
                    async for _ in connection.notifies(timeout=PROBE_SECONDS):
                        wake_relays(tables)
                    await connection.execute("SELECT 1")
        except (psycopg.Error, OSError) as error:
            summary = (str(error) or repr(error)).splitlines()[0]
            logger.warning("cannot listen for PostgreSQL notifications, so the relay only polls for now: %s", summary)
            await asyncio.sleep(RECONNECT_SECONDS)
