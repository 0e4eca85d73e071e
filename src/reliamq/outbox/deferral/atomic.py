"""Inserts the deferred rows of a Django connection before its outermost `atomic()` commits.

Django has no hook before a commit, so the methods that each of its backends implements are wrapped, on this one
connection and only until its transaction ends.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import closing
from functools import partial
from typing import Any
from weakref import WeakSet

from reliamq.database.scanner import text_of
from reliamq.outbox.deferral.rows import CHECK_CONSTRAINTS, DeferredRows
from reliamq.outbox.driver_rows import DriverRow, insert_rows

__all__ = ["can_defer", "defer", "insert_deferred", "never_defer"]

_excluded: WeakSet[Any] = WeakSet()


def never_defer(connection: Any) -> None:
    """Make a connection insert immediately. The test harness needs this for transactions that never commit."""
    insert_deferred(connection)
    _excluded.add(_unproxied(connection))


def can_defer(connection: Any) -> bool:
    """Return whether the connection's database has key locks, and `atomic()` will commit its transaction."""
    if connection.vendor == "sqlite" or not connection.commit_on_exit or _unproxied(connection) in _excluded:
        return False
    return not hasattr(connection, "set_schema")  # django-tenants selects a schema without a visible statement


def defer(connection: Any, row: DriverRow) -> None:
    """Add a row to the connection's open transaction."""
    transaction = _transaction_of(connection) or _Transaction(_unproxied(connection))
    transaction.rows.add(row, row.target.tables.message.name, row.message.body)
    if transaction.rows.is_full:
        transaction.rows.insert_pending(transaction.insert)


def insert_deferred(connection: Any) -> None:
    """Lock the keys of the connection's deferred rows, and insert the rows."""
    if (transaction := _transaction_of(connection)) is not None:
        transaction.rows.insert_pending(transaction.insert)


def _unproxied(connection: Any) -> Any:
    """Return the connection for which `django.db.connection` stands, or else the argument."""
    return connection.wrap_database_errors.wrapper


def _transaction_of(connection: Any) -> _Transaction | None:
    return next((wrapper for wrapper in connection.execute_wrappers if isinstance(wrapper, _Transaction)), None)


class _Transaction:
    """The deferred rows of a connection. It is one of the connection's execute wrappers until the transaction ends."""

    def __init__(self, connection: Any) -> None:
        self.rows: DeferredRows[DriverRow] = DeferredRows(connection.vendor)
        self._connection = connection
        self._replaced = {name: vars(connection).get(name) for name in ("_commit", "_rollback", "_close")}

        connection.execute_wrappers.insert(0, self)  # the end of a `with execute_wrapper()` removes the last one
        connection._commit = partial(self._commit, connection._commit)
        connection._rollback = partial(self._abort, connection._rollback)
        connection._close = partial(self._abort, connection._close)

    def __call__(self, execute: Callable[..., object], sql: object, *arguments: Any) -> object:
        text = text_of(sql, self._connection.connection)
        if self.rows.must_insert_before(text):
            self.rows.insert_pending(self.insert)

        try:
            result = execute(sql, *arguments)
        except Exception as error:
            self.rows.note_failure(error.__cause__ or error, self._fetch_value)
            raise

        self.rows.note_success(text)
        return result

    def insert(self, rows: Sequence[DriverRow]) -> None:
        try:
            with self._connection.wrap_database_errors:
                insert_rows(self._connection.connection, rows)
        except BaseException:
            if self._connection.in_atomic_block:  # as in the ORM, so that catching the error commits nothing
                self._connection.set_rollback(True)
            raise

    def _insert_last(self, rows: Sequence[DriverRow]) -> None:
        if self._connection.vendor == "postgresql":
            with self._connection.wrap_database_errors, closing(self._connection.connection.cursor()) as cursor:
                cursor.execute(CHECK_CONSTRAINTS)
        self.insert(rows)

    def _fetch_value(self, text: str) -> object:
        with self._connection.wrap_database_errors, closing(self._connection.connection.cursor()) as cursor:
            cursor.execute(text)
            return cursor.fetchone()[0]

    def _commit(self, commit: Callable[[], object]) -> object:
        self._remove_hooks()
        try:
            self.rows.insert_pending(self._insert_last)
        except BaseException as error:
            # `atomic()` rolls back only after a `DatabaseError`. Otherwise it turns autocommit on, and MySQL commits
            if not isinstance(error.__cause__, self._connection.Database.DatabaseError):
                self._connection.close()
            raise
        return commit()

    def _abort(self, end: Callable[[], object]) -> object:
        self._remove_hooks()
        return end()

    def _remove_hooks(self) -> None:
        self._connection.execute_wrappers.remove(self)
        for name, replaced in self._replaced.items():
            delattr(self._connection, name)
            if replaced is not None:
                setattr(self._connection, name, replaced)
