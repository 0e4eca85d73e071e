"""Logs the database sessions whose open transactions block a message."""

from __future__ import annotations

import logging

from sqlalchemy import Connection, Table, text
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.database import MYSQL, full_name
from reliamq.runtime.text import visible
from reliamq.spi import ProcessedId

__all__ = ["report_blockers"]

logger = logging.getLogger("reliamq.idempotency")

# A server names the holder of a row lock only during the wait. The sessions that have been idle longest come first.
POSTGRESQL_SESSIONS = text("""
    SELECT pid, coalesce(host(client_addr), usename), extract(epoch FROM clock_timestamp() - state_change)
    FROM pg_locks JOIN pg_stat_activity USING (pid)
    WHERE relation = CAST(CAST(:inbox AS text) AS regclass) AND mode = 'RowExclusiveLock'
        AND datname = current_database() AND coalesce(xact_start < now() - interval '2s', true)
        AND wait_event_type IS DISTINCT FROM 'Lock'
    ORDER BY state_change NULLS FIRST LIMIT 20
""")
MYSQL_SESSIONS = text("""
    SELECT id, host, time
    FROM information_schema.innodb_trx JOIN information_schema.processlist ON id = trx_mysql_thread_id
    WHERE db = database() AND trx_rows_modified > 0 AND trx_state <> 'LOCK WAIT' AND time >= 1
    ORDER BY time DESC LIMIT 20
""")
BLOCKED = (
    "message %s, topic %s, group %s is blocked by another transaction, and its key waits without using attempts. "
    "Sessions that may hold the lock: %s. If that worker is frozen, kill it, or end its sessions with %s"
)


async def report_blockers(engine: AsyncEngine | None, table: Table, identity: ProcessedId) -> None:
    """Log a warning that names the sessions with long transactions on the inbox `table`."""
    if engine is None:
        return

    is_mysql = engine.dialect.name in MYSQL
    try:
        async with engine.connect() as connection:
            sessions = await connection.run_sync(_describe_sessions, table)
    except (SQLAlchemyError, OSError) as error:
        hint = "; it needs the PROCESS privilege" if is_mysql else ""
        sessions = f"unknown (the query failed with {type(error).__name__}{hint})"

    remedy = "KILL" if is_mysql else "pg_terminate_backend()"
    logger.warning(BLOCKED, visible(identity.message_id), identity.topic, identity.group, visible(sessions), remedy)


def _describe_sessions(connection: Connection, table: Table) -> str:
    query = MYSQL_SESSIONS if connection.dialect.name in MYSQL else POSTGRESQL_SESSIONS
    sessions = []
    for number, client, seconds in connection.execute(query, {"inbox": full_name(connection, table)}):
        idle = "" if seconds is None else f", no progress for {seconds:.0f} s"  # hidden for other users
        sessions.append(f"{number} ({client}{idle})")
    return ", ".join(sessions) or "none found"
