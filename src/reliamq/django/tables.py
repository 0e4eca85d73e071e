"""Creates reliamq's tables in a migration of Django, and notices when they are missing.

The statements come from the definitions that `create_tables` uses, with the prefix and the schema in the settings.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from django.db import connections
from django.db.migrations.loader import MigrationLoader
from django.db.migrations.operations.base import Operation
from sqlalchemy import ClauseElement, Table, insert
from sqlalchemy.schema import CreateIndex, CreateSchema, CreateTable

from reliamq.database import has_table, lasting_faults, open_engine
from reliamq.django.configuration import read_configuration
from reliamq.django.statements import dialect_of
from reliamq.outbox.table import BUCKETS, KEY_LOCKS, outbox_tables
from reliamq.settings import TableSettings
from reliamq.spi import ConfigurationError
from reliamq.stores.metadata import metadata_for

__all__ = ["CreateMissingTables", "check_migrated", "create_without_migrations", "how_to_make_again", "missing_tables"]


class CreateMissingTables(Operation):
    """Creates the tables that the configured database lacks.  Tables that exist stay as they are, with their rows.

    The alias in `RELIAMQ` alone chooses the database, whatever routers say, because reliamq looks nowhere else.
    """

    def describe(self) -> str:
        return "Create the missing tables of reliamq"

    def state_forwards(self, app_label: str, state: object) -> None:
        """Change no model, so that `makemigrations` does not depend on the names of the tables."""

    def database_forwards(self, app_label: str, schema_editor: Any, from_state: object, to_state: object) -> None:
        configuration, connection = read_configuration(), schema_editor.connection
        if connection.alias != configuration.alias:
            return
        dialect = dialect_of(connection.vendor)
        for statement in _statements(connection, configuration.settings.tables):
            text = str(statement.compile(dialect=dialect, compile_kwargs={"literal_binds": True}))
            schema_editor.execute(text.strip(), params=None)

    def database_backwards(self, app_label: str, schema_editor: Any, from_state: object, to_state: object) -> None:
        """Keep the tables, because without them messages would be lost, or applied twice."""


def create_without_migrations(using: str, **_: object) -> None:
    """Create the missing tables after `migrate` if migrations are turned off, as they often are for tests."""
    if MigrationLoader.migrations_module("reliamq")[0] is not None:
        return
    configuration, connection = read_configuration(), connections[using]
    if using == configuration.alias and missing_tables(connection, configuration.settings.tables):
        with connection.schema_editor() as editor:
            CreateMissingTables().database_forwards("reliamq", editor, None, None)


def missing_tables(connection: Any, names: TableSettings) -> Sequence[Table]:
    """Return the tables of reliamq that the database of a Django connection lacks."""
    tables = metadata_for(names).sorted_tables
    if connection.vendor == "postgresql":  # Django's own list has only the schemas in the search path
        quoted = dialect_of("postgresql").identifier_preparer.format_table
        return [table for table in tables if _ask(connection, "SELECT to_regclass(%s) IS NULL", quoted(table))]
    there = connection.introspection.table_names()
    return [table for table in tables if table.name not in there]


async def check_migrated(database: str, names: TableSettings, alias: str) -> None:
    """Raise ConfigurationError if the database at a URL lacks a needed table.  alias: its name, for the error."""
    optional = {table.name for table in outbox_tables(names).optional}  # new code may start before the migration runs
    tables = [table for table in metadata_for(names).sorted_tables if table.name not in optional]
    async with open_engine(database) as engine:
        with lasting_faults(engine.url):
            async with engine.connect() as connection:
                missing = [table.fullname for table in tables if not await connection.run_sync(has_table, table)]
    if missing:
        raise ConfigurationError(
            f"the database lacks {', '.join(missing)}; run 'manage.py migrate --database {alias}'. If that finds "
            f"nothing to do, {how_to_make_again(alias)}"
        )


def how_to_make_again(alias: str) -> str:
    """Return what to do if tables are missing although the migration has run, for example with another prefix."""
    return f"run 'manage.py migrate reliamq zero --database {alias}', which removes no table, and migrate again"


def _statements(connection: Any, names: TableSettings) -> Iterator[ClauseElement]:
    # Even IF NOT EXISTS would need the right to create schemas
    if names.schema and not _ask(connection, "SELECT count(*) FROM pg_namespace WHERE nspname = %s", names.schema):
        yield CreateSchema(names.schema)
    first_rows = _first_rows(names, connection.vendor)
    for table in missing_tables(connection, names):
        yield CreateTable(table)
        yield from (CreateIndex(index) for index in sorted(table.indexes, key=lambda index: str(index.name)))
        if rows := first_rows.get(table.name):
            yield insert(table).values(rows)


def _first_rows(names: TableSettings, vendor: str) -> dict[str, list[dict[str, float]]]:
    """Return the rows with which tables begin, by the names of the tables."""
    outbox = outbox_tables(names)
    return {
        outbox.lease.name: [{"bucket": bucket, "until": 0.0} for bucket in range(BUCKETS)],
        outbox.replay.name: [{"only": 1, "number": 0}],
        outbox.key_lock.name: [{"slot": slot} for slot in range(KEY_LOCKS)] if vendor == "mysql" else [],
    }


def _ask(connection: Any, query: str, value: str) -> object:
    with connection.cursor() as cursor:
        cursor.execute(query, [value])
        return cursor.fetchone()[0]
