"""Keeps a session that a handler opens beside its own from losing writes, because nothing commits that session."""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import partial
from weakref import WeakKeyDictionary

from sqlalchemy import Connection, event
from sqlalchemy.ext.asyncio import async_session
from sqlalchemy.orm import Session

__all__ = ["CLOSED_WITH_CHANGES", "SECOND_CONNECTION", "SecondSession", "connections_of", "note_connection"]

CLOSED_WITH_CHANGES = (
    "the handler closed a second session with uncommitted changes, which would be lost; annotate the parameter of the "
    "handler or provider with your session class to get the handler's own session, or call commit() on the second one"
)
SECOND_CONNECTION = (
    "the handler writes on a second connection to its database, so a retry would repeat that write; pass "
    "the handler's session to that code, instead of opening or providing another. A parameter with your session class "
    "gets it. For a write that must outlast a rollback, use a separate engine"
)
CLOSING_METHODS = ("close", "reset")

_chosen: WeakKeyDictionary[Session, Connection] = WeakKeyDictionary()


def note_connection(session: Session, connection: Connection) -> None:
    """Remember that a session's `get_bind` has chosen a handler's connection."""
    _chosen[session] = connection


def connections_of(session: Session) -> list[Connection]:
    """Return the connections, as opposed to engines, to which a session is known to be bound."""
    binds = (session.bind, _chosen.get(session), *getattr(session, "binds", {}).values())  # hidden in SQLAlchemy 2.0
    return [bind for bind in binds if isinstance(bind, Connection)]


class SecondSession:
    """Watches one such session until `release`.

    Args:
        session: The session, which has just begun its transaction.
        connection: The handler's connection.

    Attributes:
        has_written: Whether the connection has executed a write since the session began its latest transaction.
        has_lost_changes: Whether the session was closed with changes, and not because of an exception.
        has_rolled_back: Whether it has rolled back the handler's savepoint.
    """

    def __init__(self, session: Session, connection: Connection) -> None:
        self.has_written = False
        self.has_lost_changes = False
        self.has_rolled_back = False
        self._session = session
        self._connection = connection
        self._async_session = async_session(session)
        self._earlier_error = sys.exception()
        self._is_unwinding = False

        # SQLAlchemy has no event before a session discards its changes
        for name in CLOSING_METHODS:
            setattr(session, name, partial(self._close, getattr(session, name)))
        if (outer := self._async_session) is not None:  # it closes in another task, which cannot see an exception
            vars(outer)["close"] = partial(self._close_async, outer.close)

    def share_savepoint(self) -> None:
        """Join the handler's savepoint. By default, SQLAlchemy would nest another around the handler's own writes."""
        if self._session.join_transaction_mode in ("conditional_savepoint", "rollback_only"):
            self._session.join_transaction_mode = "rollback_only"
            event.listen(self._session, "after_rollback", self._note_rollback)

    def _note_rollback(self, session: Session) -> None:
        self.has_rolled_back |= not session.in_nested_transaction()

    def has_pending_changes(self) -> bool:
        session = self._session
        return bool(session.new or session.deleted) or any(map(session.is_modified, session.dirty))

    def release(self) -> None:
        _chosen.pop(self._session, None)
        for name in CLOSING_METHODS:
            vars(self._session).pop(name, None)
        if self._async_session is not None:
            vars(self._async_session).pop("close", None)

    def _close_async(self, close: Callable[[], object]) -> object:
        self._is_unwinding = self._has_new_error()
        return close()

    def _has_new_error(self) -> bool:
        return sys.exception() not in (None, self._earlier_error)

    def _close(self, close: Callable[[], None]) -> None:
        is_unwinding = self._is_unwinding or self._has_new_error() or not self._session.is_active
        had_pending = self.has_pending_changes()
        savepoint = self._connection.get_nested_transaction()

        close()

        has_undone = self.has_written and self._connection.get_nested_transaction() is not savepoint
        self.has_lost_changes |= (had_pending or has_undone) and not is_unwinding
