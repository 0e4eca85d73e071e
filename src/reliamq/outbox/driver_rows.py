"""Compiles the outbox's statements for a driver's own connection, and inserts rows through its cursor."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from functools import cache
from typing import Any, NamedTuple

from sqlalchemy import BigInteger, ClauseElement, Dialect, Double, Insert, Table, bindparam, insert as insert_into
from sqlalchemy.engine import Compiled
from sqlalchemy.sql.compiler import SQLCompiler

from reliamq.database.driver_connections import dialect_of
from reliamq.outbox.due import Due
from reliamq.outbox.duplicates import describe_duplicate, insert_or_skip, is_duplicate, may_have_skipped
from reliamq.outbox.key_locks import check_locked, lock_number, locked_position, sorted_locks
from reliamq.outbox.skipped import compare_with_pending, select_pending
from reliamq.outbox.table import NEW_ROW, columns_of
from reliamq.outbox.target import Target
from reliamq.spi import Message
from reliamq.topics.codec import Codec

__all__ = [
    "DriverRow",
    "check_skipped",
    "compile_statement",
    "delayed_statement",
    "explain_duplicates",
    "insert_rows",
    "insertion_of",
    "reset_row_factory",
]

KEY_LOCK = "key_lock"
"""The name of the INSERT parameter for the key's lock number."""


class DriverRow(NamedTuple):
    """A message that is not delayed, with all that its INSERT needs."""

    target: Target
    message: Message
    codec: Codec
    ignore_duplicate: bool


def insert_rows(connection: Any, rows: Sequence[DriverRow]) -> None:
    """Lock the keys of the rows, and insert the rows through a synchronous driver connection."""
    dialect = dialect_of(connection)
    locks_key = len(rows) == 1 and dialect.name == "postgresql"  # that saves a round trip
    keys = [] if locks_key else [(row.target, row.message.topic, row.message.key) for row in rows]

    with closing(connection.cursor()) as cursor:
        for target, lock in sorted_locks(keys, dialect):
            cursor.execute(*compile_statement(lock, {}, dialect))
            check_locked(target, len(cursor.fetchall()))

        for row in rows:
            insertion = insertion_of(row, dialect, locks_key=locks_key)
            with explain_duplicates(row.message):
                cursor.execute(*insertion)
                if row.ignore_duplicate and may_have_skipped(cursor, dialect.name):
                    check_skipped(cursor, dialect, insertion, row.target.tables.message, row.codec, row.message)


def insertion_of(row: DriverRow, dialect: Dialect, *, locks_key: bool) -> tuple[str, Any]:
    """Return the SQL text and the parameters of a row's INSERT. On PostgreSQL, it can also lock the row's key."""
    message = row.message
    values = {**columns_of(message), **NEW_ROW}
    if locks_key and message.key is not None:
        values[KEY_LOCK] = lock_number(message.topic, message.key)

    insertion = _compile_insert(row.target, dialect, tuple(values), row.ignore_duplicate)
    return insertion.string, _parameters(insertion, values)


@contextmanager
def explain_duplicates(message: Message) -> Iterator[None]:
    """Add a note to a driver's error for a duplicate id."""
    try:
        yield
    except Exception as error:  # driver errors have no common base class
        if is_duplicate(error):
            error.add_note(describe_duplicate([{"topic": message.topic, "message_id": message.id}]))
        raise


def check_skipped(
    cursor: Any, dialect: Dialect, insertion: tuple[str, Any], table: Table, codec: Codec, message: Message
) -> None:
    """Compare a skipped message with the pending one, or repeat its INSERT if that one has just left the table."""
    reset_row_factory(cursor, dialect)
    cursor.execute(*compile_statement(select_pending(table, dialect.name), columns_of(message), dialect))
    if rows := cursor.fetchall():
        (pending,) = rows
        compare_with_pending(message, pending.values() if isinstance(pending, Mapping) else pending, codec)
    else:
        cursor.execute(*insertion)


def reset_row_factory(cursor: Any, dialect: Dialect) -> None:
    """Make a cursor of sqlite3 or psycopg 3 return tuples, whatever the user's connection returns."""
    if dialect.name == "sqlite":
        cursor.row_factory = None
    elif hasattr(cursor, "pgresult"):
        cursor.row_factory = lambda _cursor: tuple


@cache  # compiling the statement costs more than executing it
def _compile_insert(target: Target, dialect: Dialect, names: tuple[str, ...], ignore_duplicate: bool) -> Compiled:
    statement = _insert_into(target.tables.message, dialect, ignore_duplicate)
    if KEY_LOCK in names:
        statement = statement.values(position=locked_position(target, bindparam(KEY_LOCK, type_=BigInteger)))
    return statement.compile(dialect=dialect, column_keys=[name for name in names if name != KEY_LOCK])


def _insert_into(table: Table, dialect: Dialect, ignore_duplicate: bool) -> Insert:
    return insert_or_skip(table, dialect.name) if ignore_duplicate else insert_into(table)


def delayed_statement(
    table: Table, message: Message, due: Due, dialect: Dialect, ignore_duplicate: bool
) -> tuple[str, Any]:
    """Return the SQL text and the parameters of a delayed message's INSERT."""
    values = columns_of(message)
    insertion = _compile_delayed_insert(table, dialect, tuple(values), due.is_delay, ignore_duplicate)
    return insertion.string, _parameters(insertion, {**values, "seconds": due.seconds})


@cache
def _compile_delayed_insert(
    table: Table, dialect: Dialect, names: tuple[str, ...], is_delay: bool, ignore_duplicate: bool
) -> Compiled:
    seconds = bindparam("seconds", type_=Double)
    statement = _insert_into(table, dialect, ignore_duplicate)
    statement = statement.values(due_at=Due.after(seconds) if is_delay else seconds).inline()
    return statement.compile(dialect=dialect, column_keys=list(names))


def compile_statement(statement: ClauseElement, values: Mapping[str, object], dialect: Dialect) -> tuple[str, Any]:
    """Return the SQL text and the parameters of any statement."""
    compiled = statement.compile(dialect=dialect)
    return compiled.string, _parameters(compiled, values)


def _parameters(compiled: Compiled, values: Mapping[str, object]) -> Sequence[object] | Mapping[str, object]:
    parameters = compiled.construct_params(values) or {}
    if isinstance(compiled, SQLCompiler) and compiled.positional:
        return [parameters[name] for name in compiled.positiontup or ()]
    return parameters
