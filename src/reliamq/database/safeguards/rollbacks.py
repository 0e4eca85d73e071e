"""Notices when MySQL or SQLite rolls back a whole transaction because one statement failed.

Unlike PostgreSQL, both accept further statements afterwards. If the application catches the error, its commit would
succeed without the earlier statements and their outbox messages.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any
from weakref import WeakSet

from sqlalchemy import Connection, Engine, RootTransaction, event
from sqlalchemy.engine import ExceptionContext

from reliamq.database.faults import LOCK_TIMEOUT_CODES, codes_of
from reliamq.database.schema.tables import MYSQL

if TYPE_CHECKING:
    from sqlalchemy.orm import Session

__all__ = ["MYSQL_ROLLBACK_CODES", "was_rolled_back"]

MYSQL_ROLLBACK_CODES = {1020, 1206, 1213}  # changed since it was read (MariaDB 11.6), lock table full, deadlock

_rolled_back: WeakSet[RootTransaction] = WeakSet()
_timed_out: WeakSet[RootTransaction] = WeakSet()


def was_rolled_back(session: Session) -> bool:
    """Return whether the database has rolled back the transaction that the session still considers open."""
    if not (_rolled_back or _timed_out) or not session.in_transaction():
        return False
    if session.get_bind().dialect.name == "postgresql":
        return False

    connection = session.connection()
    transaction = connection.get_transaction()
    if transaction in _rolled_back:
        return True
    return transaction in _timed_out and bool(
        connection.exec_driver_sql("SELECT @@innodb_rollback_on_timeout").scalar()
    )


@event.listens_for(Engine, "handle_error")
def _note_rollback(context: ExceptionContext) -> None:
    connection = context.connection
    if connection is None or context.is_disconnect or connection.invalidated or _is_autocommit(connection):
        return
    if (transaction := connection.get_transaction()) is None:
        return

    if context.dialect.name == "sqlite":
        driver: Any = connection.connection.driver_connection
        if not getattr(driver, "in_transaction", True):
            _rolled_back.add(transaction)
    elif context.dialect.name in MYSQL:
        codes = codes_of(context.original_exception)
        if codes & MYSQL_ROLLBACK_CODES:
            _rolled_back.add(transaction)
        elif not codes.isdisjoint(LOCK_TIMEOUT_CODES):
            _timed_out.add(transaction)


def _is_autocommit(connection: Connection) -> bool:
    return connection.get_execution_options().get("isolation_level") == "AUTOCOMMIT"
