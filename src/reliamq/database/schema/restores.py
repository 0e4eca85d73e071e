"""Recognizes tables that `pg_restore` or `psql` is still restoring.

A dump creates its tables empty, fills them one by one, and adds their primary keys last. Until then, a row that is
absent may still arrive, and a row that is inserted may collide with a restored one.
"""

from __future__ import annotations

from sqlalchemy import ColumnElement, Connection, Table, TableClause, column, exists, func, text

from reliamq.spi import ReliamqError

__all__ = ["RestoreInProgress", "has_key", "quoted_name", "require_restored"]

_WITHOUT_KEY = text(
    "SELECT relname FROM unnest(CAST(:names AS text[])) AS name JOIN pg_class ON pg_class.oid = to_regclass(name) "
    "WHERE relkind = 'r' AND NOT EXISTS (SELECT FROM pg_index WHERE indrelid = pg_class.oid AND indisunique)"
)
_INDEXES = TableClause("pg_index", column("indrelid"), column("indisunique"))


class RestoreInProgress(ReliamqError):
    """A database is being restored, so its tables may be incomplete."""


def require_restored(connection: Connection, *tables: Table) -> None:
    """Raise RestoreInProgress if one of these tables exists on PostgreSQL without its primary key.

    After a query of a table, the result holds for the whole transaction, whose lock keeps the key from changing.
    """
    if connection.dialect.name != "postgresql" or not tables:
        return

    names = [quoted_name(connection, table) for table in tables]
    if unfinished := sorted(connection.scalars(_WITHOUT_KEY, {"names": names})):
        raise RestoreInProgress(
            f"a restore is unfinished: there is no primary key on {', '.join(unfinished)}; wait until it ends, or if "
            "it has failed, stop the service and restore again"
        )


def has_key(name: ColumnElement[str]) -> ColumnElement[bool]:
    """Return a PostgreSQL condition under which `require_restored` would accept the table with this `quoted_name`."""
    return exists().where(_INDEXES.c.indrelid == func.to_regclass(name), _INDEXES.c.indisunique)


def quoted_name(connection: Connection, table: Table) -> str:
    """Return the name of a table as this connection's statements have it."""
    parts = filter(None, (connection.schema_for_object(table), table.name))
    return ".".join(map(connection.dialect.identifier_preparer.quote_identifier, parts))
