"""Adds the indexes of message history to tables that an older version has created.

This is an explicit migration, and never part of startup, because it reads whole tables and needs their owner.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence

from sqlalchemy import Connection, Index, MetaData, Table, inspect, text
from sqlalchemy.ext.asyncio import AsyncEngine
from sqlalchemy.schema import CreateIndex, DropIndex

from reliamq.database import MYSQL, full_name, has_table, permanent_errors
from reliamq.database.access import connect_for_reading
from reliamq.outbox.table import OutboxTables, outbox_tables
from reliamq.settings import TableSettings

__all__ = ["create_indexes", "index_statements", "missing_indexes"]

MYSQL_LOCK_WAIT_SECONDS = 5
"""MySQL needs a table's metadata lock for a moment, and blocks all other statements while it waits for that lock."""
_POSTGRESQL_INDEXES = text(
    "SELECT relname, indisvalid FROM pg_index JOIN pg_class ON pg_class.oid = indexrelid "
    "WHERE indrelid = to_regclass(:name)"
)


def missing_indexes(connection: Connection, tables: OutboxTables, table: Table) -> Sequence[Index]:
    """Return the indexes for lookups that an existing table lacks."""
    return _unusable(tables, table, _read_indexes(connection, table))


async def index_statements(engine: AsyncEngine, tables: TableSettings) -> Sequence[str]:
    """Return the statements that create the missing indexes. On PostgreSQL, they cannot run in a transaction."""
    async with connect_for_reading(engine) as connection:
        return await connection.run_sync(_statements, outbox_tables(tables))


async def create_indexes(engine: AsyncEngine, tables: TableSettings, starting: Callable[[str], None]) -> int:
    """Create the missing indexes. Writers are not blocked, except on SQLite. After an interruption, call it again.

    Args:
        engine: The database. Its user must own the tables.
        tables: The prefix and schema of the tables.
        starting: Called with each statement before it runs.

    Returns:
        The number of indexes that were created.
    """
    statements = await index_statements(engine, tables)
    if engine.dialect.name == "postgresql":
        engine = engine.execution_options(isolation_level="AUTOCOMMIT")

    with permanent_errors(engine.url):
        async with engine.connect() as connection:
            for statement in statements:
                starting(statement)
                await connection.exec_driver_sql(statement)
                await connection.commit()

    return sum(statement.startswith("CREATE") for statement in statements)


def _read_indexes(connection: Connection, table: Table) -> dict[str, bool]:
    """Return the names of a table's indexes, and whether each is usable."""
    if connection.dialect.name == "postgresql":  # an interrupted build leaves an invalid index behind
        rows = connection.execute(_POSTGRESQL_INDEXES, {"name": full_name(connection, table)})
        return {row.relname: row.indisvalid for row in rows}

    indexes = inspect(connection).get_indexes(table.name, connection.schema_for_object(table))
    return {str(index["name"]): True for index in indexes}


def _unusable(tables: OutboxTables, table: Table, existing: dict[str, bool]) -> Sequence[Index]:
    return [index for index in tables.lookup_indexes if index.table is table and not existing.get(str(index.name))]


def _statements(connection: Connection, tables: OutboxTables) -> Sequence[str]:
    statements: list[str] = []
    for table in (tables.sent, tables.later):
        if has_table(connection, table):
            existing = _read_indexes(connection, table)
            for index in _unusable(tables, table, existing):
                statements += _statements_for(connection, table, str(index.name), existing)

    if statements and connection.dialect.name in MYSQL:
        statements.insert(0, f"SET SESSION lock_wait_timeout = {MYSQL_LOCK_WAIT_SECONDS}")
    return statements


def _statements_for(connection: Connection, table: Table, name: str, existing: Collection[str]) -> Sequence[str]:
    dialect = connection.dialect
    # A copy, which has the schema of a tenant, and whose options can be changed
    copy = table.to_metadata(MetaData(), schema=connection.schema_for_object(table))  # type: ignore[arg-type]  # or None
    (index,) = (index for index in copy.indexes if index.name == name)
    index.dialect_options["postgresql"]["concurrently"] = True

    creation = str(CreateIndex(index).compile(dialect=dialect))
    if dialect.name in MYSQL:
        return [f"{creation} LOCK=NONE"]
    if name in existing:
        return [str(DropIndex(index).compile(dialect=dialect)).strip(), creation]
    return [creation]
