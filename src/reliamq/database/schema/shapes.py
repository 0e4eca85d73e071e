"""Reads the columns, keys and indexes of existing tables, and compares them with their definitions."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field

from sqlalchemy import Connection, Index, Inspector, Table, UniqueConstraint, inspect, text

__all__ = ["OPTIONAL_COLUMN", "Shape", "read_shapes"]

OPTIONAL_COLUMN = "reliamq_optional"
"""The key in `Column.info` for a column that a new table gets, but an existing table may lack."""

_POSTGRESQL_CATALOG = text("""
    WITH found AS (
        SELECT wanted.number, pg_class.oid
        FROM unnest(CAST(:schemas AS text[]), CAST(:names AS text[])) WITH ORDINALITY AS wanted (schema, name, number)
        JOIN pg_catalog.pg_class ON relname = CAST(wanted.name AS name) AND relkind IN ('r', 'p', 'f', 'v', 'm')
        JOIN pg_catalog.pg_namespace ON pg_namespace.oid = relnamespace
        WHERE CASE WHEN schema IS NULL THEN pg_catalog.pg_table_is_visible(pg_class.oid) ELSE nspname = schema END
    )
    SELECT number, 'table', ARRAY(
        SELECT CAST(attname AS text) FROM pg_catalog.pg_attribute
        WHERE attrelid = found.oid AND attnum > 0 AND NOT attisdropped
    )
    FROM found
    UNION ALL
    SELECT number, CASE WHEN indisprimary THEN 'primary' WHEN indisunique THEN 'unique' ELSE 'index' END, ARRAY(
        SELECT CAST(attname AS text) FROM unnest(CAST(indkey AS smallint[])) WITH ORDINALITY AS part (attnum, place)
        LEFT JOIN pg_catalog.pg_attribute ON attrelid = found.oid AND pg_attribute.attnum = part.attnum
        WHERE place <= indnkeyatts ORDER BY place
    )
    FROM found JOIN pg_catalog.pg_index ON indrelid = found.oid
""")
"""A row of column names for each table and each index. SQLAlchemy's inspector needs up to nine queries per table."""

Columns = tuple[str | None, ...]
"""The columns of an index, with None for an expression."""


@dataclass(slots=True)
class Shape:
    """A table as the database has it. `unique` has the unique indexes and constraints, but not the primary key."""

    columns: Collection[str] = ()
    primary_key: Collection[str] = ()
    indexes: set[Columns] = field(default_factory=set)
    unique: set[Columns] = field(default_factory=set)

    def describe_missing(self, table: Table, optional_indexes: Collection[Index]) -> Iterator[str]:
        """Yield a description of each column, key and index of a definition that this table lacks."""
        for column in table.columns:
            if column.name not in self.columns and OPTIONAL_COLUMN not in column.info:
                yield f"column {table.name}.{column.name}"

        key = [column.name for column in table.primary_key]
        if set(self.primary_key) != set(key):
            yield f"the primary key ({', '.join(key)}) of {table.name}"

        for index in table.indexes.difference(optional_indexes):
            if (names := tuple(column.name for column in index.columns)) not in self.indexes:
                yield f"an index of {table.name} on ({', '.join(names)})"

        for constraint in _unique_constraints(table):
            names = tuple(column.name for column in constraint.columns)
            # A constraint on fewer columns, as older schemas have, is stricter and therefore sufficient
            if not any(set(names).issuperset(existing) for existing in self.unique):
                yield f"a unique constraint of {table.name} on ({', '.join(names)})"


def read_shapes(connection: Connection, tables: Sequence[Table]) -> dict[Table, Shape]:
    """Return the shapes of tables. On PostgreSQL, an absent table is left out. Elsewhere, all must exist."""
    if connection.dialect.name == "postgresql":
        return _read_catalog(connection, tables)

    inspector = inspect(connection)
    return {table: _inspect(inspector, table, connection.schema_for_object(table)) for table in tables}


def _read_catalog(connection: Connection, tables: Sequence[Table]) -> dict[Table, Shape]:
    wanted = {"schemas": list(map(connection.schema_for_object, tables)), "names": [table.name for table in tables]}
    shapes: dict[Table, Shape] = {}

    for number, kind, columns in connection.execute(_POSTGRESQL_CATALOG, wanted) if tables else ():
        shape = shapes.setdefault(tables[number - 1], Shape())
        if kind == "table":
            shape.columns = columns
        elif kind == "primary":
            shape.primary_key = columns
        else:
            shape.indexes.add(tuple(columns))
            if kind == "unique":
                shape.unique.add(tuple(columns))

    return shapes


def _inspect(inspector: Inspector, table: Table, schema: str | None) -> Shape:
    indexes = inspector.get_indexes(table.name, schema)
    constraints = inspector.get_unique_constraints(table.name, schema) if _unique_constraints(table) else []
    unique_indexes = [index for index in indexes if index["unique"]]

    return Shape(
        columns=[column["name"] for column in inspector.get_columns(table.name, schema)],
        primary_key=inspector.get_pk_constraint(table.name, schema)["constrained_columns"],
        indexes={tuple(index["column_names"]) for index in indexes},
        unique={tuple(each["column_names"]) for listed in (unique_indexes, constraints) for each in listed},
    )


def _unique_constraints(table: Table) -> list[UniqueConstraint]:
    return [constraint for constraint in table.constraints if isinstance(constraint, UniqueConstraint)]
