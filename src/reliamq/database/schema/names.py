"""Applies the configured table prefix and schema, and renders table names in SQL."""

from __future__ import annotations

from typing import Any

from sqlalchemy import ColumnClause, Connection, MetaData, String, Table, quoted_name
from sqlalchemy.ext.compiler import compiles
from sqlalchemy.sql.compiler import SQLCompiler

__all__ = ["full_name", "name_of", "renamed"]

DEFINED_AS = "reliamq_"


def renamed(tables: MetaData, prefix: str, schema: str | None) -> MetaData:
    """Return a copy of the `reliamq_…` tables and their indexes with another prefix and schema."""
    copies = MetaData(schema=schema)
    for table in tables.sorted_tables:
        copy = table.to_metadata(copies, name=prefix + table.name.removeprefix(DEFINED_AS))
        for index in copy.indexes:
            index.name = quoted_name(prefix + str(index.name).removeprefix(DEFINED_AS), None)
    return copies


def full_name(connection: Connection, table: Table) -> str:
    """Return the quoted, schema-qualified name of a table on this connection, for use in raw SQL."""
    quote = connection.dialect.identifier_preparer.quote
    schema = connection.schema_for_object(table)
    return quote(table.name) if schema is None else f"{quote(schema)}.{quote(table.name)}"


class name_of(ColumnClause[str]):  # noqa: N801  # reads as an SQL function in statements
    """A table's name as a SQL string literal. Like the table itself, it honors `schema_translate_map`."""

    inherit_cache = True
    type = String()

    def __init__(self, table: Table) -> None:
        # The column's name is not rendered. It makes the table part of the key in the statement cache
        super().__init__(table.fullname, self.type, is_literal=True)
        self.named_table = table


@compiles(name_of)
def _name_as_text(element: name_of, compiler: SQLCompiler, **_: Any) -> str:
    return f"'{compiler.preparer.format_table(element.named_table)}'"
