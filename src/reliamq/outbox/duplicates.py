"""Handles a message whose id is already pending in the outbox: raises a clear error, or skips the message."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from typing import Any

from sqlalchemy import Connection, Double, Engine, Insert, Table, bindparam, event
from sqlalchemy.dialects import mysql, postgresql, sqlite
from sqlalchemy.engine import ExceptionContext
from sqlalchemy.exc import IntegrityError

from reliamq.database import MYSQL
from reliamq.database.faults import DUPLICATE_KEY_CODES, codes_of, is_integrity_error
from reliamq.outbox.due import Due
from reliamq.outbox.skipped import compare_with_pending, select_pending
from reliamq.spi import Message
from reliamq.topics.codec import Codec

__all__ = [
    "SESSION_TABLE",
    "IgnorableId",
    "Row",
    "describe_duplicate",
    "duplicate_error",
    "ignore_duplicates_on",
    "insert_or_skip",
    "inserts_messages",
    "is_duplicate",
    "may_have_skipped",
    "prepare_ignorable",
]

SESSION_TABLE = "reliamq_session_table"
"""The key in `Table.info` that marks the tables into which sessions insert messages."""
SKIPS_DUPLICATE = "reliamq_skips_duplicate"
"""The execution option that marks a session's `insert_or_skip`."""
UNCHECKED = "reliamq_unchecked_insert"
"""The key in `Connection.info` for the `IgnorableId` and the values of that statement, while it runs."""
Row = Mapping[str, Any]


def insert_or_skip(table: Table, dialect: str) -> Insert:
    """Return an INSERT that leaves the table unchanged if it has a row with the same message id and topic."""
    if dialect in MYSQL:  # INSERT IGNORE would also hide unrelated errors
        return mysql.insert(table).on_duplicate_key_update(message_id=table.c.message_id).inline()

    statement = postgresql.insert(table) if dialect == "postgresql" else sqlite.insert(table)
    return statement.on_conflict_do_nothing(index_elements=["message_id", "topic"]).inline()


def may_have_skipped(cursor: Any, dialect: str) -> bool:
    """Return False if the cursor shows that `insert_or_skip` has added its row."""
    return not cursor.lastrowid if dialect in MYSQL else cursor.rowcount != 1  # MySQL may count an unchanged row


def is_duplicate(error: BaseException) -> bool:
    """Return whether a driver's error for an INSERT into the outbox reports a duplicate message id."""
    # Drivers share no base class, and each database names either the column or the index
    has_class = any(base.__name__.startswith("Integrity") for base in type(error).__mro__)
    is_violation = has_class or not codes_of(error).isdisjoint(DUPLICATE_KEY_CODES)
    return is_violation and any(name in str(error) for name in ("message_id", "outbox_later_id"))


def describe_duplicate(rows: Sequence[Row]) -> str:
    """Return the error message for an INSERT of these rows, of which at least one is a duplicate."""
    subject = f"one of {len(rows)} new messages has an id that"
    if len(rows) == 1:
        subject = f"topic '{rows[0]['topic']}': message id '{rows[0]['message_id']}'"
    return (
        f"{subject} is already pending in the outbox; pass ignore_duplicate=True to keep the first message, or use "
        "another id"
    )


def duplicate_error(original: BaseException, rows: Sequence[Row]) -> IntegrityError:
    """Return SQLAlchemy's error for a driver's error that `is_duplicate`."""
    error = IntegrityError(None, None, original)
    error.args = (describe_duplicate(rows),)
    error.code = ""  # no link to SQLAlchemy's general advice
    return error


@event.listens_for(Engine, "handle_error")
def _explain_duplicate(context: ExceptionContext) -> IntegrityError | None:
    """Replace SQLAlchemy's error for a duplicate id, which quotes the statement and the message body."""
    execution: Any = context.execution_context
    if not is_integrity_error(context.sqlalchemy_exception) or getattr(execution, "compiled", None) is None:
        return None
    if not inserts_messages(execution.compiled.statement) or not is_duplicate(context.original_exception):
        return None

    return duplicate_error(context.original_exception, execution.compiled_parameters)


@dataclass(frozen=True, slots=True, eq=False)
class IgnorableId:
    """Replaces the id in a session's new row if a duplicate should be skipped.

    The ORM cannot add a conflict clause to its INSERT, so `ignore_duplicates_on` replaces the statement for
    such rows. Instances compare by identity, which lets one session hold several rows with the same id.
    """

    message: Message
    codec: Codec
    due: Due | None


def ignore_duplicates_on(connection: Connection) -> None:
    """Let a connection insert rows that have an `IgnorableId`. Calling this again has no effect."""
    event.listen(connection, "before_execute", _replace_insert, retval=True)
    event.listen(connection, "after_cursor_execute", _check_skipped)


def _check_skipped(
    connection: Connection, cursor: Any, _text: str, _parameters: object, execution: Any, _is_many: bool
) -> None:
    statement: Any = getattr(execution, "invoked_statement", None)
    if not isinstance(statement, Insert) or SKIPS_DUPLICATE not in statement.get_execution_options():
        return

    dialect = connection.dialect.name
    marker, values = connection.info.pop(UNCHECKED, (None, None))
    if marker is None or not may_have_skipped(cursor, dialect):
        return

    if pending := connection.execute(select_pending(statement.table, dialect), values).first():
        compare_with_pending(marker.message, pending, marker.codec)
    else:
        connection.execute(statement, values)


def _replace_insert(
    connection: Connection, statement: Any, many: Sequence[Row], single: Row, _options: object
) -> tuple[Any, Sequence[Row], Row]:
    rows = many or [single]
    if not inserts_messages(statement) or not all(isinstance(row.get("message_id"), IgnorableId) for row in rows):
        return statement, many, single

    # One statement per row, in order. The last one takes the place of the ORM's statement
    for row in rows[:-1]:
        connection.execute(*prepare_ignorable(connection, statement.table, row))
    last_statement, last_row = prepare_ignorable(connection, statement.table, rows[-1])
    return last_statement, [], last_row


def prepare_ignorable(connection: Connection, table: Table, row: Row) -> tuple[Insert, Row]:
    """Return the statement and the values for a row with an `IgnorableId`, which must be executed next."""
    marker: IgnorableId = row["message_id"]
    values = {name: value for name, value in row.items() if value is not marker}
    values["message_id"] = marker.message.id
    is_delay = marker.due is not None and marker.due.is_delay
    if marker.due is not None:
        values["seconds" if is_delay else "due_at"] = marker.due.seconds

    connection.info[UNCHECKED] = (marker, values)
    return _skipping_insert(table, connection.dialect.name, is_delay), values


@cache
def _skipping_insert(table: Table, dialect: str, is_delay: bool) -> Insert:
    statement = insert_or_skip(table, dialect).execution_options(**{SKIPS_DUPLICATE: True})
    return statement.values(due_at=Due.after(bindparam("seconds", type_=Double))) if is_delay else statement


def inserts_messages(statement: object) -> bool:
    """Return whether a statement inserts a session's messages."""
    return isinstance(statement, Insert) and SESSION_TABLE in getattr(statement.table, "info", ())
