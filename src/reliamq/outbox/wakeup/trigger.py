"""An optional PostgreSQL trigger that notifies the relays from within each transaction that adds messages.

It has a cost: across the whole server, only one notifying transaction can commit at a time (`PreCommit_Notify` in
PostgreSQL's `async.c`).
"""

from __future__ import annotations

from sqlalchemy import Connection, Engine
from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.database import full_name
from reliamq.outbox.table import outbox_tables
from reliamq.outbox.wakeup.channel import channel_of
from reliamq.settings import DEFAULT_TABLES, TableSettings
from reliamq.spi import ConfigurationError

__all__ = ["create_notify_trigger", "create_notify_trigger_async", "drop_notify_trigger"]


def create_notify_trigger(engine: Engine, *, tables: TableSettings = DEFAULT_TABLES) -> None:
    """Create a PostgreSQL trigger that wakes the relays of all processes when messages are committed.

    Only an external system that writes to the outbox needs it, because reliamq notifies relays by itself.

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
    """Undo `create_notify_trigger`."""
    with engine.begin() as connection:
        _drop(connection, tables)


def _create(connection: Connection, tables: TableSettings) -> None:
    _drop(connection, tables)
    table, trigger, function = _names(connection, tables)
    connection.exec_driver_sql(
        f"""CREATE FUNCTION {function}() RETURNS trigger LANGUAGE plpgsql AS
    $$ BEGIN PERFORM pg_notify('{channel_of(tables)}', ''); RETURN NULL; END $$"""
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
