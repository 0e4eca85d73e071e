"""Checks that the application's engine leads to the same tables as the setting `database`.

Otherwise no relay would send the messages that its sessions add. The URLs prove nothing, because one of them may name
a proxy, and the engine's options can select another schema. So the servers are asked.
"""

from __future__ import annotations

import os
from collections.abc import Mapping

from sqlalchemy import Connection, Engine, Table, text
from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.database.driver_connections import require_transactional_connection
from reliamq.database.schema.names import full_name
from reliamq.database.schema.tables import MYSQL
from reliamq.database.sqlite.configuration import READING, is_in_memory
from reliamq.database.urls import shown
from reliamq.runtime.threads import run_abandonable
from reliamq.spi import ConfigurationError, TransactionRequired

__all__ = ["verify_engine"]

# FOR UPDATE keeps a proxy from sending the query to a replica
POSTGRESQL_LOCATION = text("""
    SELECT current_database() AS "database",
        CAST(extract(epoch FROM pg_postmaster_start_time()) AS text) AS "server's start time",
        (SELECT CAST(CAST(relnamespace AS regnamespace) AS text) FROM pg_class WHERE oid = to_regclass(:outbox))
            AS "schema of the outbox",
        CASE current_setting('synchronous_commit') WHEN 'off' THEN 'off' ELSE 'on' END AS "synchronous_commit"
    FOR UPDATE
""")
MYSQL_LOCATION = text(
    "SELECT coalesce(:schema, DATABASE()) AS `database`, @@hostname AS host, @@port AS port FOR UPDATE"
)
MISMATCH = (
    "the engine in use_sessions ({theirs}) does not match the setting 'database' ({ours}), so messages could be lost: "
    "its {name} is {actual!r}, not {expected!r}. Correct one of them; the setting 'tables.schema' names a schema"
)
AUTOCOMMIT = (
    "the engine in use_sessions is in autocommit mode, so an effect would not be atomic with its processed id; pass a "
    "sessionmaker whose engine has transactions"
)


async def verify_engine(engine: Engine, own: AsyncEngine, outbox: Table) -> None:
    """Raise ConfigurationError unless an engine has transactions on the outbox of `own`. Other errors propagate."""

    def locate_blocking() -> Mapping[str, object]:
        with engine.connect() as connection:
            return _locate_and_disconnect(connection, outbox)

    async with own.connect() as connection:
        expected = await connection.run_sync(_locate, outbox)

    if engine.dialect.is_async:
        async with AsyncEngine(engine).connect() as connection:
            actual = await connection.run_sync(_locate_and_disconnect, outbox)
    else:
        actual = await run_abandonable(locate_blocking)

    for name, value in expected.items():
        if actual.get(name) != value:
            urls = {"theirs": shown(engine.url), "ours": shown(own.url)}
            raise ConfigurationError(MISMATCH.format(name=name, actual=actual.get(name), expected=value, **urls))


def _locate_and_disconnect(connection: Connection, outbox: Table) -> Mapping[str, object]:
    location = _locate(connection, outbox)
    if not is_in_memory(connection.engine.url):  # a relay would never use it again
        connection.rollback()
        connection.invalidate()
    return location


def _locate(connection: Connection, outbox: Table) -> Mapping[str, object]:
    connection.execution_options(**{READING: True}).begin()
    try:
        require_transactional_connection(connection)
    except TransactionRequired as error:
        raise ConfigurationError(AUTOCOMMIT) from error

    if connection.dialect.name == "sqlite":
        file = connection.scalar(text("SELECT file FROM pragma_database_list WHERE name = 'main'"))
        return {"database": os.path.realpath(file) if file else f"the memory of connection {id(connection.engine)}"}

    if connection.dialect.name in MYSQL:
        result = connection.execute(MYSQL_LOCATION, {"schema": connection.schema_for_object(outbox)})
    else:
        result = connection.execute(POSTGRESQL_LOCATION, {"outbox": full_name(connection, outbox)})
    return dict(result.mappings().one())
