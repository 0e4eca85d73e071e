"""Defines what reliamq's tables need from each kind of database: types, options, the clock, and their creation."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any

from sqlalchemy import Connection, Double, Inspector, LargeBinary, MetaData, Table, UniqueConstraint, inspect
from sqlalchemy.dialects.mysql import LONGBLOB
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.compiler import compiles
from sqlalchemy.schema import CreateSchema
from sqlalchemy.sql.expression import FunctionElement

from reliamq.spi import ConfigurationError

__all__ = ["BY_BYTES", "LARGE_BINARY", "MYSQL", "create_alone", "create_missing_tables", "has_table", "now_seconds"]

MYSQL = {"mysql", "mariadb"}
"""SQLAlchemy's names for MySQL and MariaDB."""
LARGE_BINARY = LargeBinary().with_variant(LONGBLOB(), *MYSQL)
"""The type of a column that holds the body of a message."""
BY_BYTES: dict[str, Any] = {
    f"{dialect}_{option}": value
    for dialect in MYSQL
    for option, value in {"engine": "InnoDB", "charset": "utf8mb4", "collate": "utf8mb4_bin"}.items()
}
"""Options of a table whose texts are compared byte by byte, as in other databases.  By default MySQL and MariaDB take
two ids or keys for the same that differ only in upper and lower case.
"""


class now_seconds(FunctionElement[float]):  # noqa: N801  # reads as an SQL function in statements
    """The database's clock in an SQL statement, as seconds since 1970 (O8)."""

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
    # clock_timestamp() would change within the statement, but a claim has to judge all rows by the same moment.  It is
    # a subquery, because a planner that knows the value expects nearly every row to be due, and reads the whole table.
    return "(SELECT CAST(extract(epoch FROM statement_timestamp()) AS double precision))"


@compiles(now_seconds, "mysql")
@compiles(now_seconds, "mariadb")
def _mysql_clock(*_: Any, **__: Any) -> str:
    # unix_timestamp(now(6)) would go by the time zone, in which one hour comes twice in autumn
    return "(timestampdiff(MICROSECOND, '1970-01-01', utc_timestamp(6)) / 1e6)"


def create_alone(connection: Connection) -> None:
    """Keep other processes from creating tables until the connection's transaction has ended."""
    # Several processes may start at once on an empty database, where their CREATE TABLE would collide.  The lock is the
    # same for every prefix, because two services may both have to create their common schema
    if connection.dialect.name == "postgresql":
        connection.exec_driver_sql("SELECT pg_advisory_xact_lock(7236832001)")
    if connection.dialect.name in MYSQL:
        with suppress(DBAPIError):  # Percona's clusters have no such lock: there the first process has to start alone
            connection.exec_driver_sql("DO GET_LOCK('reliamq-tables', 60)")
        connection.detach()  # from its pool, so that it is closed after its transaction, which releases the lock


def has_table(connection: Connection, table: Table) -> bool:
    """Return whether the database has this table."""
    return inspect(connection).has_table(table.name, connection.schema_for_object(table))


def create_missing_tables(connection: Connection, metadata: MetaData, tables: Sequence[Table] | None = None) -> None:
    """Create missing tables.  Raises ConfigurationError if an existing one lacks columns, keys or indexes."""
    if metadata.schema is not None and not inspect(connection).has_schema(metadata.schema):
        connection.execute(CreateSchema(metadata.schema))
    metadata.create_all(connection, tables)
    there, needed = inspect(connection), metadata.sorted_tables if tables is None else tables
    if lacking := [words for table in needed for words in _lacking(there, table, connection.schema_for_object(table))]:
        raise ConfigurationError(
            f"the database lacks {' and '.join(lacking)}, which this version of reliamq needs; let a migration add "
            "what is missing (Alembic finds it by reliamq.metadata)"
        )


def _lacking(there: Inspector, table: Table, schema: str | None) -> Iterator[str]:
    """Yield, in words, the columns, keys and indexes that a table in the database lacks."""
    columns = {column["name"] for column in there.get_columns(table.name, schema)}
    for column in table.columns:
        if column.name not in columns:
            yield f"column {table.name}.{column.name}"
    key = [column.name for column in table.primary_key]
    if set(there.get_pk_constraint(table.name, schema)["constrained_columns"]) != set(key):
        yield f"the primary key ({', '.join(key)}) of {table.name}"
    indexes = there.get_indexes(table.name, schema)
    indexed = {tuple(index["column_names"]) for index in indexes}
    for needed in table.indexes:
        if (names := tuple(column.name for column in needed.columns)) not in indexed:
            yield f"an index of {table.name} on ({', '.join(names)})"
    unique = {tuple(index["column_names"]) for index in indexes if index["unique"]}
    unique |= {tuple(one["column_names"]) for one in there.get_unique_constraints(table.name, schema)}
    for constraint in table.constraints:
        if not isinstance(constraint, UniqueConstraint):
            continue
        names = tuple(column.name for column in constraint.columns)
        if not any(set(names).issuperset(one) for one in unique):  # on fewer columns it is stricter, as it once was
            yield f"a unique constraint of {table.name} on ({', '.join(names)})"
