"""Makes the server end reliamq's own short transactions if their process freezes, because others need the rows."""

from __future__ import annotations

from typing import Any

from sqlalchemy import event
from sqlalchemy.ext.asyncio import AsyncEngine
from sqlalchemy.pool import ConnectionPoolEntry

from reliamq.database.connecting.servers import IS_BEHIND_POOLER, execute_text
from reliamq.database.schema.tables import MYSQL

__all__ = ["end_idle_transactions"]

IDLE_SECONDS = 20


def end_idle_transactions(engine: AsyncEngine) -> None:
    """Limit the time between two statements, on a new engine whose connections no code of the user's receives."""
    dialect = engine.dialect
    if dialect.name not in ("postgresql", *MYSQL):
        return

    @event.listens_for(engine.sync_engine, "connect")
    def set_timeout(connection: Any, entry: ConnectionPoolEntry) -> None:
        if not entry.info[IS_BEHIND_POOLER]:  # a pooler's other clients would get the setting
            execute_text(connection, _statement(dialect))
            connection.commit()


def _statement(dialect: Any) -> str:
    if dialect.name in MYSQL:  # MySQL's only limit also closes idle connections, which the pool then replaces
        return f"SET SESSION {'idle_transaction_timeout' if dialect.is_mariadb else 'wait_timeout'} = {IDLE_SECONDS}"
    return f"SET idle_in_transaction_session_timeout = '{IDLE_SECONDS}s'"
