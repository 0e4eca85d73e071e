"""Reads the environment with which a database is marked. `reliamq.stores.lock_table.environment` writes it.

Producers read it inside the user's transaction, which a missing table or permission must not abort. They may have only
a driver's connection, so the statements are plain text.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Protocol
from weakref import WeakKeyDictionary

from sqlalchemy import Connection, Dialect, Engine

from reliamq.database.faults import NO_SUCH_TABLE, PERMISSION_DENIED_CODES, UNKNOWN_DATABASE, codes_of
from reliamq.database.urls import shown
from reliamq.runtime.environment import require_environment
from reliamq.spi import NotPermitted

__all__ = ["MARK_ROW", "MarkQuery", "check_engine_once", "has_passed", "read_mark"]

MARK_ROW = "reliamq-environment"
MISSING_CODES = (NO_SUCH_TABLE, UNKNOWN_DATABASE)
"""MySQL's errors before the first start. The unknown database is `tables.schema`, because the connection is open."""

_passed = WeakKeyDictionary[Dialect, set[tuple[str | None, ...]]]()
"""The checks that each engine has passed. An engine shares its dialect only with its `execution_options` copies."""


class TableNames(Protocol):
    """The setting `tables`."""

    @property
    def prefix(self) -> str: ...
    @property
    def schema(self) -> str | None: ...


class MarkQuery:
    """The statements that read a mark.

    Args:
        dialect: The SQL dialect.
        prefix: The table prefix.
        schema: The schema of the tables, if they have one.
        environment: The reader's setting. Without one, a mark that it may not read counts as absent.
        server: Names the database in errors.

    Attributes:
        privilege: On PostgreSQL, returns whether the table may be read, or NULL if it is missing.
        select: Returns the mark, or no row.
    """

    def __init__(self, dialect: Dialect, prefix: str, schema: str | None, environment: str | None, server: str) -> None:
        self._dialect = dialect.name
        self._environment = environment
        self._server = server

        quote = dialect.identifier_preparer.quote_identifier
        self._table = ".".join(quote(part) for part in (schema, f"{prefix}lock") if part is not None)
        literal = self._table.replace("'", "''")
        self.privilege = f"SELECT has_table_privilege(to_regclass('{literal}'), 'SELECT')"
        self.select = f"SELECT owner FROM {self._table} WHERE name = '{MARK_ROW}'"  # noqa: S608  # a quoted name

    def may_select(self, privilege: bool | None) -> bool:
        """Interpret the result of `privilege`. Raises NotPermitted if the reader must know the mark, and cannot."""
        if privilege is False and self._environment is not None:
            remedy = "grant it, because the setting 'environment' is compared with a row of that table"
            raise NotPermitted(self._server, f"SELECT on {self._table}", remedy)
        return bool(privilege)

    def run(self, scalar: Callable[[str], Any], *, will_write: bool) -> str | None:
        """Return the mark, or None.

        Args:
            scalar: Executes a statement, and returns its first value or None.
            will_write: Whether the transaction writes afterwards.
        """
        if self._dialect == "postgresql" and not self.may_select(scalar(self.privilege)):
            return None

        try:
            if will_write and self._dialect == "sqlite":
                # Take the write lock first. After a read, SQLite fails instead of waiting for it
                scalar(f"DELETE FROM {self._table} WHERE 0")  # noqa: S608  # as above
            mark: str | None = scalar(self.select)
        except Exception as error:  # driver errors have no common base class
            original = getattr(error, "orig", error)
            if not codes_of(original).isdisjoint(MISSING_CODES) or str(original).startswith("no such table"):
                return None
            if self._dialect == "postgresql" or codes_of(original).isdisjoint(PERMISSION_DENIED_CODES):
                raise
            self.may_select(False)
            return None
        return mark


def read_mark(
    connection: Connection, tables: TableNames, environment: str | None, *, will_write: bool = False
) -> str | None:
    """Return the mark of a database or of a tenant's schema, or None. See `MarkQuery` for the arguments."""
    schema = _schema_of(connection, tables)
    query = MarkQuery(connection.dialect, tables.prefix, schema, environment, shown(connection.engine.url))
    return query.run(partial(_scalar, connection), will_write=will_write)


def has_passed(bind: Connection | Engine, tables: TableNames, environment: str | None) -> bool:
    """Return whether an engine has passed `check_engine_once`."""
    return (tables.prefix, _schema_of(bind, tables), environment) in _passed.get(bind.dialect, ())


def check_engine_once(
    connection: Connection, tables: TableNames, environment: str | None, *, will_write: bool = False
) -> None:
    """Raise WrongEnvironment for another environment's database. After an engine has passed, this runs no query."""
    if has_passed(connection, tables, environment):
        return

    mark = read_mark(connection, tables, environment, will_write=will_write)
    require_environment(environment, mark, shown(connection.engine.url))
    _passed.setdefault(connection.dialect, set()).add((tables.prefix, _schema_of(connection, tables), environment))


def _schema_of(bind: Connection | Engine, tables: TableNames) -> str | None:
    translated = bind.get_execution_options().get("schema_translate_map")
    return translated.get(tables.schema, tables.schema) if translated else tables.schema


def _scalar(connection: Connection, text: str) -> Any:
    result = connection.exec_driver_sql(text)
    return result.scalar() if result.returns_rows else None
