"""Lets textual SQL find a tenant's tables. SQLAlchemy only qualifies the tables that it knows."""

from __future__ import annotations

from zlib import crc32

from sqlalchemy import Connection, Engine, event

from reliamq.database.native.sql import quoted, schemas_in
from reliamq.spi import TransactionRequired

__all__ = ["search_schema_first"]

DEFAULT_PATH = "reliamq_search_path"
"""The key in `Connection.info` for the quoted schemas of the connection's own `search_path`."""
NO_AUTOCOMMIT = (
    "a tenant's session cannot use the isolation level AUTOCOMMIT, because its search_path is set for each "
    "transaction and SQL text would go to another schema; use a transaction, or an engine of your own"
)


def search_schema_first(engine: Engine, schema: str) -> None:
    """Put a schema at the front of `search_path` in every transaction of an engine.

    Args:
        engine: A result of `execution_options()`, so that other users of its pool are not affected.
        schema: The tenant's schema.
    """
    # Drivers cache prepared statements by their text, with the first schema's types, so each schema needs its own text
    comment = f"/* {crc32(schema.encode())} */"

    @event.listens_for(engine, "before_cursor_execute", retval=True)
    def add_comment(_connection: object, _cursor: object, sql: str, values: object, *_: object) -> tuple[str, object]:
        return f"{sql} {comment}", values

    @event.listens_for(engine, "begin")
    def set_search_path(connection: Connection) -> None:
        if connection.get_execution_options().get("isolation_level") == "AUTOCOMMIT":
            raise TransactionRequired(NO_AUTOCOMMIT)

        # SET and SHOW take no snapshot. After a SELECT of set_config(), the user could not run SET TRANSACTION
        path = ", ".join([quoted(schema), *_default_path(connection)])
        connection.exec_driver_sql(f"SET LOCAL search_path TO {path}", execution_options={"no_parameters": True})


def _default_path(connection: Connection) -> list[str]:
    if DEFAULT_PATH not in connection.info:
        connection.info[DEFAULT_PATH] = schemas_in(connection.exec_driver_sql("SHOW search_path").scalar_one())
    return list(connection.info[DEFAULT_PATH])
