"""The state of a session that code uses beside reliamq's, and that reliamq therefore does not commit."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from weakref import WeakKeyDictionary

from sqlalchemy import Connection, event
from sqlalchemy.orm import Session

from reliamq.database.closing import exception_at_close, track_async_close

__all__ = ["SecondSession", "connections_of", "current_task", "note_connection"]

CLOSING_METHODS = ("close", "reset")

_chosen: WeakKeyDictionary[Session, Connection] = WeakKeyDictionary()


def note_connection(session: Session, connection: Connection) -> None:
    """Remember that a session's `get_bind` has chosen the connection of one of reliamq's transactions."""
    _chosen[session] = connection


def connections_of(session: Session) -> list[Connection]:
    """Return the connections, as opposed to engines, to which a session is known to be bound."""
    binds = (session.bind, _chosen.get(session), *getattr(session, "binds", {}).values())  # hidden in SQLAlchemy 2.0
    return [bind for bind in binds if isinstance(bind, Connection)]


def current_task() -> asyncio.Task[object] | None:
    """Return the running task, or None in a thread without an event loop."""
    try:
        return asyncio.current_task()
    except RuntimeError:
        return None


class SecondSession:
    """One such session, which has just begun its transaction.

    Attributes:
        session: The session.
        task: The task in which it has begun, or None in a thread.
        has_written: Whether its connection has executed a write since the session began its latest transaction.
        has_lost_changes: Whether it was closed with changes after `guard`, and not because of an exception.
        has_rolled_back: Whether it has rolled back the savepoint of reliamq's session.
    """

    def __init__(self, session: Session) -> None:
        self.session = session
        self.task = current_task()
        self.has_written = False
        self.has_lost_changes = False
        self.has_rolled_back = False
        self._connection: Connection | None = None
        self._earlier_error = sys.exception()
        self._undo = ExitStack()

    def guard(self, connection: Connection | None) -> None:
        """Detect a loss of changes until `release`. `connection` is that of reliamq's session, if both share it."""
        self._connection = connection

        # SQLAlchemy has no event before a session discards its changes
        session = self.session
        for name in CLOSING_METHODS:
            if name in vars(session):  # by the watch of a surrounding transaction
                self._undo.callback(setattr, session, name, vars(session)[name])
            else:
                self._undo.callback(vars(session).pop, name, None)
            setattr(session, name, partial(self._close, getattr(session, name)))
        track_async_close(session)

    def share_savepoint(self) -> None:
        """Join reliamq's savepoint. By default, SQLAlchemy would nest another, and roll that back in the end."""
        if self.session.join_transaction_mode in ("conditional_savepoint", "rollback_only"):
            self.session.join_transaction_mode = "rollback_only"
            event.listen(self.session, "after_rollback", self._note_rollback)

    def _note_rollback(self, session: Session) -> None:
        self.has_rolled_back |= not session.in_nested_transaction()

    def has_pending_changes(self) -> bool:
        session = self.session
        return bool(session.new or session.deleted) or any(map(session.is_modified, session.dirty))

    def has_uncommitted_changes(self) -> bool:
        """Return whether a session on another connection has changes, flushed or not."""
        return self.has_pending_changes() or (self.has_written and self.session.in_transaction())

    def release(self) -> None:
        _chosen.pop(self.session, None)
        self._undo.close()

    def _close(self, close: Callable[[], None]) -> None:
        has_new_error = exception_at_close(self.session) not in (None, self._earlier_error)
        is_unwinding = has_new_error or not self.session.is_active
        connection = self._connection
        had_changes = self.has_uncommitted_changes() if connection is None else self.has_pending_changes()
        savepoint = connection and connection.get_nested_transaction()

        close()

        has_undone = self.has_written and savepoint is not (connection and connection.get_nested_transaction())
        self.has_lost_changes |= (had_changes or has_undone) and not is_unwinding
