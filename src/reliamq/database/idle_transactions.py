"""Makes the server end reliamq's own short transactions if their process freezes, because others need the rows."""

from __future__ import annotations

from typing import Any

from sqlalchemy import event
from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.database.connecting import backend_pid_of, driver_of, execute_text
from reliamq.database.tables import MYSQL

__all__ = ["end_idle_transactions"]

IDLE_SECONDS = 20


def end_idle_transactions(engine: AsyncEngine) -> None:
    """Limit the time between two statements, on a new engine whose connections no code of the user's receives."""
    dialect = engine.dialect
    if dialect.name not in ("postgresql", *MYSQL):
        return

    @event.listens_for(engine.sync_engine, "connect")
    def set_timeout(connection: Any, _record: object) -> None:
        execute_text(connection, _statement(dialect, driver_of(connection)))
        connection.commit()


def _statement(dialect: Any, driver: Any) -> str:
    if dialect.name in MYSQL:  # MySQL's only limit also closes idle connections, which the pool then replaces
        return f"SET SESSION {'idle_transaction_timeout' if dialect.is_mariadb else 'wait_timeout'} = {IDLE_SECONDS}"

    # Behind a pooler, another process answers, and its session must stay unchanged
    process = backend_pid_of(driver, dialect.driver)
    setting = f"set_config('idle_in_transaction_session_timeout', '{IDLE_SECONDS}s', false)"
    return f"SELECT {setting} WHERE pg_backend_pid() = {process}"
