"""Locks, reads and writes the rows of saga instances, in the transaction of a handler."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from functools import cache
from typing import Any, Protocol

from sqlalchemy import Insert, Select, Update, bindparam, false, insert, select, update
from sqlalchemy.dialects import mysql, postgresql, sqlite
from sqlalchemy.ext.asyncio import AsyncEngine
from sqlalchemy.orm import Session

from reliamq import outbox
from reliamq.database import MYSQL, READING, now_seconds, permanent_errors
from reliamq.outbox.due import explain_missing_table
from reliamq.sagas.context import Outgoing
from reliamq.sagas.decision import Step
from reliamq.sagas.definition import Definition
from reliamq.sagas.records import InstanceRecord, dump_timeouts, load_timeouts
from reliamq.sagas.tables import SagaTables
from reliamq.topics import Topic, type_name

__all__ = ["InstanceStore", "SagaTransaction", "SessionTransaction", "Statement", "check_writable", "read_instance"]

Statement = Insert | Update | Select[Any]
RECORD_COLUMNS = ("state", "version", "timeouts", "steps", "started_at", "updated_at", "completed_at")
MAX_DETAIL_CHARACTERS = 16_000
"""Fits into the 64 KiB of MySQL's TEXT."""
PLACEHOLDER = {
    "state": "",
    "version": 0,
    "timeouts": "",
    "steps": 0,
    "is_completed": False,
    "started_at": 0.0,
    "updated_at": 0.0,
}
"""The row that reserves an id. It is overwritten or rolled back, so no other transaction ever sees it."""


class SagaTransaction(Protocol):
    """The open transaction of a handler, which has inserted the inbox row. Database errors propagate."""

    @property
    def dialect(self) -> str:
        """SQLAlchemy's name for the database."""

    def execute(self, statement: Statement, values: Mapping[str, object]) -> Sequence[Any] | None:
        """Execute a statement, and return its first row if it has one."""

    def fetch_all(self, query: Select[Any], values: Mapping[str, object]) -> Sequence[Sequence[Any]]:
        """Execute a query, and return its rows."""

    def add(self, message: Outgoing) -> str:
        """Add a message to the outbox, and return its id."""

    def cancel(self, topic: Topic[Any], message_id: str) -> None:
        """Cancel a delayed message, unless a relay has already picked it up."""


class SessionTransaction:
    """A `SagaTransaction` in a SQLAlchemy session."""

    def __init__(self, session: Session) -> None:
        self._session = session

    @property
    def dialect(self) -> str:
        return self._session.get_bind().dialect.name

    def execute(self, statement: Statement, values: Mapping[str, object]) -> Sequence[Any] | None:
        result = self._session.connection().execute(statement, values)
        return result.first() if result.returns_rows else None

    def fetch_all(self, query: Select[Any], values: Mapping[str, object]) -> Sequence[Sequence[Any]]:
        return self._session.connection().execute(query, values).all()

    def add(self, message: Outgoing) -> str:
        topic, model, message_id, headers, delay = message
        return outbox.add(self._session, topic, model, id=message_id, headers=headers, delay=delay)

    def cancel(self, topic: Topic[Any], message_id: str) -> None:
        outbox.cancel(self._session, topic, message_id)


class InstanceStore:
    """The rows of one instance, within one transaction."""

    def __init__(self, transaction: SagaTransaction, tables: SagaTables, definition: Definition, saga_id: str) -> None:
        self._transaction = transaction
        self._tables = tables
        self._definition = definition
        self._key = {"name": definition.name, "id": saga_id}
        self._where = {"saga_name": definition.name, "saga_id": saga_id}

    def lock_for_message(self, *, may_start: bool) -> tuple[InstanceRecord | None, float]:
        """Do what `lock` does, but reserve a missing id where needed. The caller must then `write` or roll back.

        Args:
            may_start: Whether the message can start an instance.
        """
        transaction = self._transaction

        # Inserting first makes a concurrent start wait for the primary key. On MySQL, a locking read of a missing row
        # would also lock the gap around it: unrelated starts would deadlock, and many early messages would block them
        if may_start or transaction.dialect in MYSQL:
            transaction.execute(_reserve(self._tables, transaction.dialect), {**self._key, **PLACEHOLDER})
        return self.lock()

    def lock(self) -> tuple[InstanceRecord | None, float]:
        """Lock the instance until the transaction ends (G2).

        Returns:
            The instance or None, and the database's time. The time is 0 if no row was locked.
        """
        row = self._transaction.execute(_lock(self._tables), self._where)
        if row is None:
            return None, 0.0

        *columns, now = row
        return _to_record(columns), float(now)

    def read_history(self, steps: int) -> Sequence[tuple[str, Sequence[str]]] | None:
        """Return, for each step of the locked instance, the id of its message and the ids that it has sent.

        Return None if the history lacks any of its `steps`, so that an id may have been used without a record.
        """
        rows = self._transaction.fetch_all(_history(self._tables), self._where)
        if len(rows) != steps:
            return None
        return [(cause_id, [message["id"] for message in json.loads(sent)]) for cause_id, sent in rows]

    def write(self, step: Step, *, topic: str, message_type: str, message_id: str) -> None:
        """Write the locked instance, its history, its messages and its timeouts. The keywords describe the cause."""
        transaction = self._transaction
        record = step.record

        values = {name: getattr(record, name) for name in RECORD_COLUMNS}
        values |= {"timeouts": dump_timeouts(record.timeouts), "is_completed": record.completed_at is not None}
        transaction.execute(_update(self._tables), {**self._where, **values})

        sent = [
            {"topic": message.topic.name, "type": type_name(type(message.model)), "id": transaction.add(message)}
            for message in step.messages
        ]
        for timeout in step.timeouts:
            transaction.add(timeout)

        entry = {
            "step": record.steps,
            "happened_at": record.updated_at,
            "outcome": step.outcome.value,
            "function_name": step.function_name,
            "topic": topic,
            "message_type": message_type,
            "message_id": message_id,
            "sent": json.dumps(sent),
            "detail": _to_detail(step.notes),
        }
        transaction.execute(_append(self._tables), {**self._key, **entry})

        # Last, because MySQL locks a gap if a relay has taken the row, and inserting into that gap could deadlock
        for timeout_id in step.cancelled:
            transaction.cancel(self._definition.timeout_topic, timeout_id)


async def read_instance(engine: AsyncEngine, tables: SagaTables, name: str, saga_id: str) -> InstanceRecord | None:
    """Return the committed row of an instance without locking it, or None if there is none."""
    async with engine.connect() as connection:
        await connection.execution_options(**{READING: True})
        with explain_missing_table(tables.instance):
            row = (await connection.execute(_select(tables), {"saga_name": name, "saga_id": saga_id})).first()
    return None if row is None else _to_record(row)


async def check_writable(engine: AsyncEngine, tables: SagaTables) -> None:
    """Raise NotPermitted if the database user could not store a step, which would dead-letter every message."""
    with permanent_errors(engine.url):
        async with engine.begin() as connection:
            await connection.execute(update(tables.instance).where(false()).values(steps=0))
            for table in (tables.instance, tables.step):
                await connection.execute(insert(table).from_select(table.columns.keys(), select(table).where(false())))


def _to_detail(notes: Sequence[str]) -> str | None:
    detail = "; ".join(notes)
    if len(detail) > MAX_DETAIL_CHARACTERS:
        return f"{detail[:MAX_DETAIL_CHARACTERS]}… ({len(notes)} entries in all)"
    return detail or None


def _to_record(row: Sequence[Any]) -> InstanceRecord | None:
    state, version, timeouts, steps, started_at, updated_at, completed_at = row
    if not steps:  # the placeholder
        return None
    return InstanceRecord(state, version, load_timeouts(timeouts), steps, started_at, updated_at, completed_at)


@cache
def _reserve(tables: SagaTables, dialect: str) -> Insert:
    """Return the INSERT that locks an existing row instead of failing, so that it cannot expire before it is read."""
    table = tables.instance
    if dialect in MYSQL:
        return mysql.insert(table).on_duplicate_key_update(steps=table.c.steps)

    statement = postgresql.insert(table) if dialect == "postgresql" else sqlite.insert(table)
    return statement.on_conflict_do_update(index_elements=["name", "id"], set_={"steps": table.c.steps})


@cache
def _select(tables: SagaTables) -> Select[Any]:
    row = tables.instance.c
    query = select(*[row[name] for name in RECORD_COLUMNS])
    return query.where(row.name == bindparam("saga_name"), row.id == bindparam("saga_id"))


@cache
def _lock(tables: SagaTables) -> Select[Any]:
    # SQLite has no row locks. The inbox row has already taken its write lock
    return _select(tables).add_columns(now_seconds()).with_for_update()


@cache
def _history(tables: SagaTables) -> Select[Any]:
    row = tables.step.c
    query = select(row.message_id, row.sent).where(row.name == bindparam("saga_name"), row.id == bindparam("saga_id"))
    return query.order_by(row.step)


@cache
def _update(tables: SagaTables) -> Update:
    row = tables.instance.c
    return update(tables.instance).where(row.name == bindparam("saga_name"), row.id == bindparam("saga_id"))


@cache
def _append(tables: SagaTables) -> Insert:
    return insert(tables.step)
