"""Lets code call `commit()` and `rollback()` within a transaction that only reliamq may end.

The session always has a savepoint open, and these methods end it and begin the next. With SQLAlchemy's own
`join_transaction_mode="create_savepoint"`, the session's listeners would never see the real commit, and could not tell
that the others are not real.
"""

from __future__ import annotations

from contextlib import ExitStack
from typing import Any, Self

from sqlalchemy import Connection, NestedTransaction, event
from sqlalchemy.exc import InvalidRequestError
from sqlalchemy.orm import Session, SessionTransaction

from reliamq.database.fence.watch import watch_of
from reliamq.database.sessions.checked import TRANSACTION_ABORTED
from reliamq.spi import TransactionRequired

__all__ = ["SavepointSession", "begin_savepoints", "end_savepoints", "keep_changes"]

ENDED = (
    "the session was closed, or its transaction was ended directly, so nothing is committed; reliamq closes the "
    "session, so remove session.close(), remove() or 'with session:'"
)


class SavepointSession(Session):
    """Behaves like any session, except between `begin_savepoints` and `end_savepoints`."""

    _savepoint: SessionTransaction | None = None
    _main_connection: Connection | None = None
    _outer_savepoint: NestedTransaction | None = None  # in a test that runs inside a transaction

    def commit(self) -> None:
        if self._savepoint is None:
            super().commit()
            return

        _current_savepoint(self).commit()
        self._note_end(is_committed=True)
        if self.expire_on_commit:
            self.expire_all()
        begin_savepoints(self)

    def rollback(self) -> None:
        if self._savepoint is None:
            super().rollback()
            return

        _current_savepoint(self).rollback()
        self._note_end(is_committed=False)
        self.expire_all()
        begin_savepoints(self)

    def begin(self, nested: bool = False) -> Any:
        if self._savepoint is None or nested:
            return super().begin(nested)

        keep_changes(self)
        return _Block(self)

    def close(self) -> None:
        with ExitStack() as stack:
            if self._savepoint is not None:  # if its rollback fails, the connection must still return to the pool
                stack.callback(super().close)
            super().close()

    def _note_end(self, *, is_committed: bool) -> None:
        if (watch := watch_of(self)) is not None:
            watch.end_savepoint(is_committed=is_committed)


class _Block:
    """The result of `session.begin()`."""

    def __init__(self, session: SavepointSession) -> None:
        self.session = session

    def __getattr__(self, name: str) -> Any:
        return getattr(self.session._savepoint, name)

    def commit(self) -> None:
        SavepointSession.commit(self.session)

    def rollback(self) -> None:
        SavepointSession.rollback(self.session)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        with ExitStack() as stack:
            stack.callback(self.rollback)
            if kind is None:
                self.commit()
                stack.pop_all()


def begin_savepoints(session: SavepointSession) -> None:
    """Make `commit()` and `rollback()` apply only to later changes. The next statement creates the savepoint."""
    try:
        session._savepoint = session.begin_nested()
    except InvalidRequestError as error:
        error.add_note("With commit_as_savepoint, call commit() or rollback() after 'with session.begin_nested():'")
        raise


def end_savepoints(session: Session) -> None:
    """Keep all changes, and make the next `commit()` real. Raises TransactionRequired if the changes are gone."""
    if not isinstance(session, SavepointSession) or session._savepoint is None:
        return

    savepoint = _current_savepoint(session)
    if not session.is_active:
        raise TransactionRequired(TRANSACTION_ABORTED)

    while (inner := session.get_nested_transaction()) is not None and inner is not savepoint:
        inner.commit()

    # On the connection, because `savepoint.commit()` would call the session's `after_commit` listeners too early
    if (connection := session._main_connection) is not None:
        while (nested := connection.get_nested_transaction()) is not None and nested is not session._outer_savepoint:
            nested.commit()
    savepoint.close()
    session._savepoint = None


def keep_changes(session: Session) -> None:
    """Protect the changes so far from a later `rollback()`, such as that for the next message of a batch."""
    if isinstance(session, SavepointSession) and session._savepoint is not None:
        session.flush()
        end_savepoints(session)
        session._note_end(is_committed=True)
        begin_savepoints(session)


def _current_savepoint(session: SavepointSession) -> SessionTransaction:
    transaction = session.get_nested_transaction()
    while transaction is not None:
        if transaction is session._savepoint:
            return transaction
        transaction = transaction.parent
    raise TransactionRequired(ENDED)


@event.listens_for(SavepointSession, "after_begin")
def _note_connection(session: SavepointSession, transaction: SessionTransaction, connection: Connection) -> None:
    if transaction.parent is None and connection.engine is session.get_bind().engine:
        session._main_connection = connection
        session._outer_savepoint = connection.get_nested_transaction()
