"""Inserts the deferred rows of a SQLAlchemy connection before its commit, whichever object is told to commit."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from itertools import groupby
from typing import Any
from weakref import WeakKeyDictionary, WeakSet, ref

from sqlalchemy import Connection, Dialect, Engine, RootTransaction, TwoPhaseTransaction, event
from sqlalchemy.engine import ExceptionContext

from reliamq.outbox.deferral.rows import CHECK_CONSTRAINTS, DeferredRows
from reliamq.outbox.duplicates import inserts_messages
from reliamq.outbox.session_rows import NewMessage, lock_keys, values_of

__all__ = ["can_defer", "defer", "has_deferred", "insert_deferred", "never_defer"]

_rows: WeakKeyDictionary[RootTransaction, DeferredRows[NewMessage]] = WeakKeyDictionary()
_excluded: WeakSet[Dialect] = WeakSet()


def never_defer(dialect: Dialect) -> None:
    """Make an engine insert at each flush. The test harness needs this for transactions that never commit."""
    _excluded.add(dialect)


def can_defer(connection: Connection) -> bool:
    """Return whether a connection's database has key locks, and its transaction ends with an ordinary commit."""
    if connection.dialect.name == "sqlite" or connection.dialect in _excluded:
        return False
    return not isinstance(connection.get_transaction(), TwoPhaseTransaction)


def has_deferred(connection: Connection) -> bool:
    """Return whether the connection's transaction has rows that it has not inserted yet."""
    return (rows := _rows_of(connection)) is not None and rows.has_pending


def defer(connection: Connection, added: Sequence[NewMessage]) -> None:
    """Add rows, which belong to no session, to the connection's open transaction."""
    transaction = connection.get_transaction() or connection.begin()
    if transaction not in _rows:
        _rows[transaction] = DeferredRows(connection.dialect.name)
        _listen(connection)

    for row in added:
        _rows[transaction].add(row, row.target.tables.message.name, row.body)
    if _rows[transaction].is_full:
        insert_deferred(connection)


def insert_deferred(connection: Connection) -> None:
    """Lock the keys of the connection's deferred rows, and insert the rows."""
    if (rows := _rows_of(connection)) is not None:
        rows.insert_pending(partial(_insert, connection))


def _rows_of(connection: Connection) -> DeferredRows[NewMessage] | None:
    transaction = connection.get_transaction() if _rows else None
    return None if transaction is None else _rows.get(transaction)


def _insert(connection: Connection, rows: Sequence[NewMessage]) -> None:
    position = lock_keys(connection, rows)
    for (row_class, _), similar in groupby(rows, key=lambda row: (type(row), type(row.message_id))):
        connection.execute(row_class.insertion, [values_of(row) | position for row in similar])


def _listen(connection: Connection) -> None:
    # Adding a listener again has no effect
    event.listen(connection, "before_cursor_execute", _before_statement)
    event.listen(connection, "after_cursor_execute", _after_statement)
    event.listen(connection, "set_connection_execution_options", _before_new_options)
    event.listen(connection, "commit", _before_commit)

    # `session.connection().connection.commit()` causes no event. These attributes last until the checkin
    pooled: Any = connection.connection
    pooled.commit = partial(_end_directly, ref(connection), _before_commit, pooled.dbapi_connection, "commit")
    pooled.rollback = partial(_end_directly, ref(connection), _discard, pooled.dbapi_connection, "rollback")


def _before_statement(
    connection: Connection, _cursor: object, text: str, _parameters: object, context: Any, _is_many: bool
) -> None:
    rows = _rows_of(connection)
    if rows is None or inserts_messages(getattr(context, "invoked_statement", None)):  # its flush has decided
        return

    if rows.must_insert_before(text):
        insert_deferred(connection)


def _after_statement(connection: Connection, _cursor: object, text: str, *_: object) -> None:
    if (rows := _rows_of(connection)) is not None:
        rows.note_success(text)


def _before_new_options(connection: Connection, _options: object) -> None:
    insert_deferred(connection)  # they can select another schema


def _before_commit(connection: Connection) -> None:
    if (rows := _rows_of(connection)) is None:
        return

    try:
        rows.insert_pending(partial(_insert_last, connection))
    except BaseException:
        if not connection.invalidated:  # after a failed commit, SQLAlchemy sends no ROLLBACK
            _roll_back(connection)
        raise


def _insert_last(connection: Connection, rows: Sequence[NewMessage]) -> None:
    if connection.dialect.name == "postgresql":
        connection.exec_driver_sql(CHECK_CONSTRAINTS)
    _insert(connection, rows)


def _roll_back(connection: Connection) -> None:
    try:
        connection.dialect.do_rollback(connection.connection)
    except BaseException as error:
        connection.invalidate(error)
        raise


def _discard(connection: Connection) -> None:
    if (rows := _rows_of(connection)) is not None:
        rows.discard()


def _end_directly(reference: ref[Connection], before: Callable[[Connection], None], driver: Any, method: str) -> None:
    if (connection := reference()) is not None:
        before(connection)
    getattr(driver, method)()


@event.listens_for(Engine, "handle_error")
def _note_failure(context: ExceptionContext) -> None:
    connection = context.connection
    if connection is not None and not context.is_disconnect and (rows := _rows_of(connection)) is not None:
        rows.note_failure(context.original_exception, lambda text: connection.exec_driver_sql(text).scalar())
