"""Notices when MySQL or SQLite rolls back a whole transaction because one statement failed.

Unlike PostgreSQL, both accept further statements afterwards. If the application catches the error, its commit would
succeed without the earlier statements and their outbox messages.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary, WeakSet

from sqlalchemy import Connection, Engine, RootTransaction, event
from sqlalchemy.engine import ExceptionContext

from reliamq.database.faults import LOCK_TIMEOUT_CODES, codes_of
from reliamq.database.schema.tables import MYSQL

if TYPE_CHECKING:
    from sqlalchemy.orm import Session

__all__ = ["has_mysql_rolled_back", "was_rolled_back"]

MYSQL_ROLLBACK_CODES = {1020, 1206, 1213}  # changed since it was read (MariaDB 11.6), lock table full, deadlock

_rolled_back: WeakSet[RootTransaction] = WeakSet()
_mysql_codes: WeakKeyDictionary[RootTransaction, set[object]] = WeakKeyDictionary()
"""The errors that may have ended each transaction. The server is asked only about those that reliamq is part of."""


def has_mysql_rolled_back(codes: set[object], fetch_value: Callable[[str], object]) -> bool:
    """Return whether errors with these codes have rolled back a transaction. `fetch_value` runs a query in it."""
    if not codes.isdisjoint(MYSQL_ROLLBACK_CODES):
        return True
    return not codes.isdisjoint(LOCK_TIMEOUT_CODES) and bool(fetch_value("SELECT @@innodb_rollback_on_timeout"))


def was_rolled_back(session: Session) -> bool:
    """Return whether the database has rolled back the transaction that the session still considers open."""
    if not (_rolled_back or _mysql_codes) or not session.in_transaction():
        return False
    if session.get_bind().dialect.name == "postgresql":
        return False

    connection = session.connection()
    if (transaction := connection.get_transaction()) is None:
        return False
    return transaction in _rolled_back or has_mysql_rolled_back(
        _mysql_codes.get(transaction, set()), lambda text: connection.exec_driver_sql(text).scalar()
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
        codes = codes_of(context.original_exception) & {*MYSQL_ROLLBACK_CODES, *LOCK_TIMEOUT_CODES}
        if codes:
            _mysql_codes.setdefault(transaction, set()).update(codes)


def _is_autocommit(connection: Connection) -> bool:
    return connection.get_execution_options().get("isolation_level") == "AUTOCOMMIT"
