"""Creates reliamq's tables in a Django migration, and detects missing tables.

The DDL is generated from the same definitions that `create_tables` uses, with the configured prefix and schema.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from django.db import connections
from django.db.migrations.loader import MigrationLoader
from django.db.migrations.operations.base import Operation
from sqlalchemy import ClauseElement, Table, insert
from sqlalchemy.schema import CreateIndex, CreateSchema, CreateTable

from reliamq.app.metadata import metadata_for
from reliamq.database import has_table
from reliamq.database.access import connect_for_reading
from reliamq.database.pools import shared_engines
from reliamq.django.configuration import read_configuration
from reliamq.django.statements import dialect_of
from reliamq.idempotency import tables as idempotency
from reliamq.idempotency.fingerprint_column import ADD_COLUMN
from reliamq.outbox.table import BUCKETS, KEY_LOCKS, outbox_tables
from reliamq.settings import TableSettings
from reliamq.spi import ConfigurationError
from reliamq.stores.optional_tables import is_optional

__all__ = [
    "AddFingerprintColumn",
    "CreateMissingTables",
    "check_migrated",
    "create_without_migrations",
    "missing_tables",
    "recreate_tables_hint",
]


class CreateMissingTables(Operation):
    """A migration operation that creates the missing tables. Existing tables and their rows are not changed.

    Database routers are ignored, because reliamq only ever uses the database of `RELIAMQ['alias']`.
    """

    def describe(self) -> str:
        return "Create the missing tables of reliamq"

    def state_forwards(self, app_label: str, state: object) -> None:
        """Leave the model state unchanged, so that `makemigrations` does not depend on the table names."""

    def database_forwards(self, app_label: str, schema_editor: Any, from_state: object, to_state: object) -> None:
        configuration = read_configuration()
        connection = schema_editor.connection
        if connection.alias != configuration.alias:
            return

        dialect = dialect_of(connection.vendor)
        for statement in _create_statements(connection, configuration.settings.tables):
            text = str(statement.compile(dialect=dialect, compile_kwargs={"literal_binds": True}))
            schema_editor.execute(text.strip(), params=None)

    def database_backwards(self, app_label: str, schema_editor: Any, from_state: object, to_state: object) -> None:
        """Keep the tables, because dropping them would lose messages, or let messages be applied twice."""


class AddFingerprintColumn(CreateMissingTables):
    """A migration operation that adds the column `fingerprint` to an inbox that was created without it."""

    def describe(self) -> str:
        return "Add the column fingerprint to the inbox of reliamq"

    def database_forwards(self, app_label: str, schema_editor: Any, from_state: object, to_state: object) -> None:
        configuration = read_configuration()
        connection = schema_editor.connection
        if connection.alias != configuration.alias:
            return

        names = configuration.settings.tables
        inbox = idempotency.placed(idempotency.processed, names)
        if any(table.name == inbox.name for table in missing_tables(connection, names)):
            return

        name = dialect_of(connection.vendor).identifier_preparer.format_table(inbox)
        with connection.cursor() as cursor:
            cursor.execute(f"SELECT * FROM {name} LIMIT 0")  # noqa: S608  # quoted
            columns = [column[0] for column in cursor.description]

        if "fingerprint" not in columns:
            schema_editor.execute(ADD_COLUMN.format(table=name), params=None)


def create_without_migrations(using: str, **_: object) -> None:
    """Create the missing tables after `migrate` if migrations are disabled, as they often are in tests."""
    if MigrationLoader.migrations_module("reliamq")[0] is not None:
        return

    configuration = read_configuration()
    connection = connections[using]
    if using == configuration.alias and missing_tables(connection, configuration.settings.tables):
        with connection.schema_editor() as editor:
            CreateMissingTables().database_forwards("reliamq", editor, None, None)


def missing_tables(connection: Any, names: TableSettings) -> Sequence[Table]:
    """Return reliamq's tables that do not exist in the database of a Django connection."""
    tables = metadata_for(names).sorted_tables
    if connection.vendor == "postgresql":  # Django's introspection only covers the schemas in the search path
        quote = dialect_of("postgresql").identifier_preparer.format_table
        return [table for table in tables if _fetch_value(connection, "SELECT to_regclass(%s) IS NULL", quote(table))]

    existing = connection.introspection.table_names()
    return [table for table in tables if table.name not in existing]


async def check_migrated(database: str, names: TableSettings, alias: str, feature_tables: Sequence[Table]) -> None:
    """Check that all required tables exist.

    Args:
        database: The URL of the database.
        names: The prefix and schema of the tables.
        alias: The database's alias, for the error message.
        feature_tables: The tables of the features that the application uses.

    Raises:
        ConfigurationError: A required table is missing.
    """
    # Optional tables may be missing, because new code may start before the migration runs
    outbox = outbox_tables(names)
    tables = [table for table in outbox.metadata.sorted_tables if table not in outbox.optional]
    tables += idempotency.metadata_for(names).sorted_tables
    tables += [table for table in feature_tables if not is_optional(table)]

    async with (
        shared_engines.use(database) as shared,
        connect_for_reading(shared.engine, autocommit=True) as connection,
    ):
        missing = [table.fullname for table in tables if not await connection.run_sync(has_table, table)]

    if missing:
        raise ConfigurationError(
            f"the database lacks {', '.join(missing)}; run 'manage.py migrate --database {alias}'. If there are no "
            f"migrations to apply, {recreate_tables_hint(alias)}"
        )


def recreate_tables_hint(alias: str) -> str:
    """Return the fix for tables that are missing although the migrations are applied, as after a change of prefix."""
    return f"run 'manage.py migrate reliamq zero --database {alias}', which drops no tables, and migrate again"


def _create_statements(connection: Any, names: TableSettings) -> Iterator[ClauseElement]:
    # Even CREATE SCHEMA IF NOT EXISTS would need the privilege to create schemas
    count_schemas = "SELECT count(*) FROM pg_namespace WHERE nspname = %s"
    if names.schema and not _fetch_value(connection, count_schemas, names.schema):
        yield CreateSchema(names.schema)

    initial_rows = _initial_rows(names, connection.vendor)
    for table in missing_tables(connection, names):
        yield CreateTable(table)
        for index in sorted(table.indexes, key=lambda index: str(index.name)):
            yield CreateIndex(index)
        if rows := initial_rows.get(table.name):
            yield insert(table).values(rows)


def _initial_rows(names: TableSettings, vendor: str) -> dict[str, list[dict[str, float]]]:
    """Return the rows to insert into new tables, by table name."""
    outbox = outbox_tables(names)
    return {
        outbox.lease.name: [{"bucket": bucket, "until": 0.0} for bucket in range(BUCKETS)],
        outbox.replay.name: [{"only": 1, "number": 0}],
        outbox.key_lock.name: [{"slot": slot} for slot in range(KEY_LOCKS)] if vendor == "mysql" else [],
    }


def _fetch_value(connection: Any, query: str, value: str) -> object:
    with connection.cursor() as cursor:
        cursor.execute(query, [value])
        return cursor.fetchone()[0]
