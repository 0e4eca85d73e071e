"""Dialect-specific support for reliamq's tables: column types, table options, the database clock, and creation."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import suppress
from typing import Any

from sqlalchemy import Connection, Double, Index, LargeBinary, MetaData, Table, inspect
from sqlalchemy.dialects.mysql import LONGBLOB
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.compiler import compiles
from sqlalchemy.schema import CreateSchema
from sqlalchemy.sql.expression import FunctionElement

from reliamq.database.schema.shapes import read_shapes
from reliamq.spi import ConfigurationError

__all__ = [
    "BY_BYTES",
    "LARGE_BINARY",
    "MYSQL",
    "absent_tables",
    "are_complete",
    "create_alone",
    "create_missing_tables",
    "has_table",
    "now_seconds",
]

MYSQL = {"mysql", "mariadb"}
"""SQLAlchemy's names for MySQL and MariaDB."""
LARGE_BINARY = LargeBinary().with_variant(LONGBLOB(), *MYSQL)
"""The column type for message bodies."""
BY_BYTES: dict[str, Any] = {
    f"{dialect}_{option}": value
    for dialect in MYSQL
    for option, value in {"engine": "InnoDB", "charset": "utf8mb4", "collate": "utf8mb4_bin"}.items()
}
"""Table options for binary string comparison, as in other databases.

By default, MySQL and MariaDB compare case-insensitively, and would treat different ids or keys as equal.
"""


class now_seconds(FunctionElement[float]):  # noqa: N801  # reads as an SQL function in statements
    """The database clock as a SQL expression, in seconds since the Unix epoch (O8)."""

    type = Double()
    inherit_cache = True
    name = "now_seconds"


@compiles(now_seconds)
def _unknown_clock(element: Any, compiler: Any, **_: Any) -> str:
    raise ConfigurationError(f"reliamq does not know how to read the clock of {compiler.dialect.name}")


@compiles(now_seconds, "sqlite")
def _sqlite_clock(*_: Any, **__: Any) -> str:
    return "((julianday('now') - 2440587.5) * 86400.0)"  # to the millisecond; unixepoch('subsec') needs 3.42


@compiles(now_seconds, "postgresql")
def _postgresql_clock(*_: Any, **__: Any) -> str:
    # clock_timestamp() changes within a statement, but a claim must compare all rows with the same time. The subquery
    # hides the value from the planner, which would otherwise expect nearly every row to be due and scan the table.
    return "(SELECT CAST(extract(epoch FROM statement_timestamp()) AS double precision))"


@compiles(now_seconds, "mysql")
@compiles(now_seconds, "mariadb")
def _mysql_clock(*_: Any, **__: Any) -> str:
    # unix_timestamp(now(6)) depends on the time zone, where an hour repeats when daylight saving time ends
    return "(timestampdiff(MICROSECOND, '1970-01-01', utc_timestamp(6)) / 1e6)"


def create_alone(connection: Connection) -> None:
    """Take a lock that stops other processes from creating tables until the connection's transaction ends."""
    # Processes that start together on an empty database would collide in CREATE TABLE. All prefixes share the lock,
    # because two services may both need to create their common schema
    if connection.dialect.name == "postgresql":
        connection.exec_driver_sql("SELECT pg_advisory_xact_lock(7236832001)")
    if connection.dialect.name in MYSQL:
        with suppress(DBAPIError):  # Percona clusters have no named locks, so their first process must start alone
            connection.exec_driver_sql("DO GET_LOCK('reliamq-tables', 60)")
        connection.detach()  # a detached connection is closed after its transaction, which releases the lock


def has_table(connection: Connection, table: Table) -> bool:
    """Return whether the database has this table."""
    return inspect(connection).has_table(table.name, connection.schema_for_object(table))


def absent_tables(connection: Connection, tables: Sequence[Table]) -> list[Table]:
    """Return those of the tables that their schemas do not list.

    Unlike `has_table`, this also works on MySQL if the user has no privilege on a table, which then counts as absent.
    """
    inspector = inspect(connection)  # it reads each schema once

    def is_listed(table: Table) -> bool:
        schema = connection.schema_for_object(table)
        if schema and connection.dialect.name in MYSQL and not inspector.has_schema(schema):
            return False  # MySQL refuses to list the tables of a missing schema
        return table.name in inspector.get_table_names(schema)

    return [table for table in tables if not is_listed(table)]


def are_complete(connection: Connection, tables: Sequence[Table], optional_indexes: Collection[Index]) -> bool:
    """Return whether `create_missing_tables` would accept these tables as they are. This takes no lock."""
    if connection.dialect.name != "postgresql" and absent_tables(connection, tables):
        return False

    shapes = read_shapes(connection, tables)
    return all(table in shapes and not any(shapes[table].describe_missing(table, optional_indexes)) for table in tables)


def create_missing_tables(
    connection: Connection,
    metadata: MetaData,
    tables: Sequence[Table] | None = None,
    *,
    optional_indexes: Collection[Index] = (),
) -> None:
    """Create the tables that do not exist yet.

    Args:
        connection: A connection in a transaction.
        metadata: The table definitions. Their schema is created too if it is missing.
        tables: The tables to create, or None for all tables in `metadata`.
        optional_indexes: The indexes that a new table gets, but an existing table may lack.

    Raises:
        ConfigurationError: An existing table lacks columns, keys or indexes.
    """
    if metadata.schema is not None and not inspect(connection).has_schema(metadata.schema):
        connection.execute(CreateSchema(metadata.schema))

    required = metadata.sorted_tables if tables is None else tables
    existing = [table for table in required if has_table(connection, table)]
    # This checks the absent tables again, but `checkfirst=False` would also recreate existing enum types
    metadata.create_all(connection, [table for table in required if table not in existing])

    shapes = read_shapes(connection, existing)
    missing = [part for table in existing for part in shapes[table].describe_missing(table, optional_indexes)]
    if missing:
        raise ConfigurationError(
            f"the database lacks {' and '.join(missing)}, which this version of reliamq needs; add the missing parts "
            "with a migration (Alembic detects them from reliamq.metadata)"
        )
