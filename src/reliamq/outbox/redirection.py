"""Inserts a session's new rows into another table than the mapped one, which is chosen before the session connects."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from sqlalchemy import Connection, Insert, Table, event

from reliamq.outbox.due import Due
from reliamq.outbox.duplicates import IgnorableId, Row, inserts_messages, prepare_ignorable

__all__ = ["RedirectedId", "redirect_on"]


@dataclass(frozen=True, slots=True, eq=False)
class RedirectedId:
    """Replaces the id, the position and the due time in a row that belongs into `table`, as an `IgnorableId` does."""

    id: str | IgnorableId
    table: Table
    due: Due | None


def redirect_on(connection: Connection) -> None:
    """Let a connection insert rows that have a `RedirectedId`. Calling this again has no effect."""
    event.listen(connection, "before_execute", _replace_insert, retval=True)


def _replace_insert(
    connection: Connection, statement: Any, many: Sequence[Row], single: Row, _options: object
) -> tuple[Any, Sequence[Row], Row]:
    rows = many or [single]
    if not inserts_messages(statement) or not isinstance(rows[0].get("message_id"), RedirectedId):
        return statement, many, single

    # One statement per row, in order. The last one takes the place of the ORM's statement
    for row in rows[:-1]:
        connection.execute(*_prepare_insert(connection, row))
    last_statement, last_row = _prepare_insert(connection, rows[-1])
    return last_statement, [], last_row


def _prepare_insert(connection: Connection, row: Row) -> tuple[Insert, Row]:
    marker: RedirectedId = row["message_id"]
    values = {name: value for name, value in row.items() if value is not marker}
    values["message_id"] = marker.id
    if isinstance(marker.id, IgnorableId):
        return prepare_ignorable(connection, marker.table, values)

    statement = marker.table.insert().inline()
    if (due := marker.due) is not None:
        statement = statement.values(due_at=Due.after(due.seconds) if due.is_delay else due.seconds)
    return statement, values
