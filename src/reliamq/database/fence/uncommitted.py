"""Finds the writes that a piece of code has made with SQLAlchemy, and has left for other code to commit.

Importing this module adds listeners to all engines and sessions, so only workers that need it do so.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any
from weakref import WeakSet

from sqlalchemy import Connection, Engine, Transaction, event, inspect
from sqlalchemy.orm import InstanceState, ORMExecuteState, Session

from reliamq.database.driver_connections import require_transactional_connection
from reliamq.database.fence.second_sessions import connections_of
from reliamq.database.fence.sessions import fence_of
from reliamq.database.fence.statements import may_write
from reliamq.spi import TransactionRequired

__all__ = ["WriteLog", "recording_writes", "unsaved_objects_in"]

_current: ContextVar[WriteLog | None] = ContextVar("reliamq.write_log", default=None)
_abandoned: WeakSet[Transaction] = WeakSet()
"""The transactions in which code has written and then failed. Its retry may only read there, and find its work done."""


class WriteLog:
    """The writes of one context, except for those in a handler's transaction, which reliamq commits."""

    def __init__(self) -> None:
        self.is_recording = True  # a task that the code has started keeps its context
        self.sessions: set[Session] = set()
        self.added: list[Any] = []
        self.transactions: set[Transaction] = set()

    def has_uncommitted(self) -> bool:
        if any(map(self._is_open, self.transactions)):
            return True
        if any(inspect(instance).pending and not _is_fenced(inspect(instance).session) for instance in self.added):
            return True
        return any(_has_changed_rows(session) for session in self.sessions if not _is_fenced(session))

    def _is_open(self, transaction: Transaction) -> bool:
        connection = transaction.connection

        # A session on a test's connection commits without ending the transaction of that connection
        joined = [session for session in self.sessions if connection in connections_of(session)]
        return transaction.is_active and (not joined or any(session.in_transaction() for session in joined))


@contextmanager
def recording_writes() -> Iterator[WriteLog]:
    """Record the writes of the block, and of the tasks and threads that inherit its context."""
    log = WriteLog()
    token = _current.set(log)
    try:
        yield log
    except BaseException:
        _abandoned.update(log.transactions)
        raise
    finally:
        log.is_recording = False
        _current.reset(token)


def unsaved_objects_in(holder: object) -> set[InstanceState[Any]]:
    """Return the ORM objects that no session has, among the last items of an object's lists."""
    values = [holder, *getattr(holder, "__dict__", {}).values()]
    states = [inspect(value[-1], raiseerr=False) for value in values if isinstance(value, list | deque) and value]
    return {state for state in states if isinstance(state, InstanceState) and state.transient}


def _has_changed_rows(session: Session) -> bool:
    return bool(session.deleted) or any(map(session.is_modified, session.dirty))


def _is_fenced(session: Session) -> bool:
    return fence_of(session) is not None or any(map(fence_of, connections_of(session)))


def _current_log() -> WriteLog | None:
    log = _current.get()
    return log if log is not None and log.is_recording else None


@event.listens_for(Session, "after_attach")
def _note_object(session: Session, instance: object) -> None:
    if (log := _current_log()) is not None:
        log.sessions.add(session)
        log.added.append(instance)


@event.listens_for(Session, "do_orm_execute")
def _note_session(state: ORMExecuteState) -> None:
    if (log := _current_log()) is not None:
        log.sessions.add(state.session)


@event.listens_for(Engine, "do_execute")
@event.listens_for(Engine, "do_executemany")
def _note_statement(_cursor: object, statement: str, _parameters: object, context: Any) -> None:
    if context is None or (log := _current_log()) is None:
        return

    connection: Connection = context.root_connection
    transaction = connection.get_transaction()
    if transaction is None or fence_of(connection) is not None:
        return

    if transaction in _abandoned:
        log.transactions.add(transaction)
    if transaction in log.transactions or not may_write(statement, connection.dialect.name):
        return

    try:
        require_transactional_connection(connection)
    except TransactionRequired:  # the statement commits by itself
        return
    log.transactions.add(transaction)


@event.listens_for(Engine, "do_execute_no_params")
def _note_plain_statement(cursor: object, statement: str, context: Any) -> None:
    _note_statement(cursor, statement, (), context)
