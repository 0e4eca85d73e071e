"""The rule for a second session, in the code of a handler, a transaction block or a request.

A second session on another connection is a separate transaction. reliamq's transaction fails if that session

- has changes that it has not committed by the end, because they would be lost;
- could wait for a helper's deferred commit, or miss its rows;
- writes in a handler, because a retry would repeat that write.

A second session on the same connection is part of the transaction, and is flushed with it.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextvars import ContextVar
from typing import NoReturn
from weakref import WeakKeyDictionary, ref

from sqlalchemy import Connection, Engine, event
from sqlalchemy.orm import Session, SessionTransaction, object_mapper

from reliamq.database.fence.changed_tables import ChangedTables
from reliamq.database.fence.second_sessions import SecondSession, connections_of, current_task, note_connection
from reliamq.database.fence.statements import may_write
from reliamq.spi import TransactionRequired

__all__ = ["Selector", "SessionWatch", "active_watches", "watch_of"]

logger = logging.getLogger("reliamq.idempotency")

CLOSED_WITH_CHANGES = (
    "the code closed a second session with uncommitted changes, which would be lost; make those changes in the session "
    "of reliamq's transaction, or call commit() or rollback() on the second one"
)
UNCOMMITTED_CHANGES = (
    "a second session has uncommitted changes, such as to the current user, which would not commit with the messages; "
    "use only that session, with outbox.add before its commit, or make the changes in the session that reliamq provides"
)
SECOND_CONNECTION = (
    "the handler writes on a second connection to its database, so a retry would repeat that write; pass "
    "the handler's session to that code, instead of opening or providing another. A parameter with your session class "
    "gets it. For a write that must outlast a rollback, use a separate engine"
)
AFTER_DEFERRED_COMMIT = (
    "a second connection could wait for, or miss, what a helper has committed, because commit_as_savepoint defers that "
    "commit to the end of the handler, block or request; pass the same session to that code, or use your own session "
    "with outbox.add before its commit"
)
UNDONE = (
    "a second session on the same connection has rolled back changes of reliamq's transaction; raise an exception to "
    "roll back, or use session.begin_nested() around a part that may fail by itself"
)

Selector = Callable[[Session, Engine | Connection | None], bool]
"""Takes a session, and the bind that it uses."""

_watches: WeakKeyDictionary[Session | Connection, ref[SessionWatch]] = WeakKeyDictionary()
"""The watches by the session and the connection of their transaction."""
_sessions: WeakKeyDictionary[Connection, ref[Session]] = WeakKeyDictionary()
"""The session of each connection. A provided session may have begun its transaction before the attempt."""
_active: ContextVar[tuple[SessionWatch, ...]] = ContextVar("reliamq.session_watches", default=())


class SessionWatch:
    """Applies the rule to one transaction, from `begin` to `release`. The caller must keep a reference to it.

    The watch of a request exists before its transaction, and until then only notes what sessions do. Several threads
    may use their sessions at the same time.

    Attributes:
        is_retried: Whether the transaction is a handler's.
        connection: The transaction's connection, once it has one.
        has_savepoints: Whether its session has `commit_as_savepoint`.
        on_second_session: Is called with the transaction's session if there is a second one before it has connected.
    """

    def __init__(self, *, is_retried: bool = False) -> None:
        self.is_retried = is_retried
        self.connection: Connection | None = None
        self.has_savepoints = False
        self.on_second_session: Callable[[Session], None] | None = None
        self._session: Session | None = None
        self._second_sessions: dict[Session, SecondSession] = {}
        self._selectors: list[Selector] = []
        self._own_tasks = [] if is_retried else [current_task()]
        self._refusal: str | None = None
        self._uncommitted = ChangedTables()
        self._deferred = ChangedTables()

    @property
    def has_second_sessions(self) -> bool:
        return bool(self._second_sessions)

    def select(self, selects: Selector) -> None:
        """Watch the selected sessions that begin in this context, and in the tasks and threads that inherit it."""
        if not self._selectors:
            _active.set((*active_watches(), self))
        if selects not in self._selectors:
            self._selectors.append(selects)

    def begin(self, session: Session) -> None:
        """Name the session of reliamq's transaction."""
        self._session = session
        _watches[session] = ref(self)
        if self.is_retried:
            return

        self._own_tasks.append(current_task())
        self._second_sessions.pop(session, None)
        for second in list(self._second_sessions.values()):
            self._guard(second)

    def attach(self, connection: Connection) -> None:
        """Name the connection that this session has taken."""
        self.connection = connection
        _watches[connection] = ref(self)

    def refuse(self, reason: str) -> NoReturn:
        """Raise TransactionRequired, and do so again before the commit, because the code may catch the error."""
        self._refusal = reason
        raise TransactionRequired(reason)

    def note_session(self, session: Session) -> None:
        """Note that a session has begun a transaction."""
        if session is self._session:
            return

        if self._session is None:  # a WebSocket may open any number of sessions
            for other in list(self._second_sessions):
                if not other.in_transaction():
                    self._second_sessions.pop(other, None)

        if (second := self._second_sessions.get(session)) is None:
            second = SecondSession(session)
            self._second_sessions[session] = second
            if self._session is not None:
                self._guard(second)
        second.has_written = False

    def selects(self, session: Session, bind: Engine | Connection | None) -> bool:
        return any(selects(session, bind) for selects in self._selectors)

    def watches(self, connection: Connection) -> bool:
        """Return whether a connection belongs to a selected session, or to the engine of a watched one."""
        engine = connection.engine
        if any(session.bind is engine for session in list(self._second_sessions)):
            return True

        session = _session_of(connection)
        return session is not None and connection is not self.connection and self.selects(session, engine)

    def note_own_statement(self, text: str, dialect: str) -> None:
        """Note a statement on the transaction's connection."""
        if self.has_savepoints:
            self._uncommitted.note_statement(text, dialect)

        if self._second_sessions and may_write(text, dialect):
            for session, second in list(self._second_sessions.items()):
                second.has_written |= self.connection in connections_of(session)

    def check_other_statement(self, text: str, connection: Connection) -> None:
        """Note a statement on another connection to the database, or raise TransactionRequired to prevent it."""
        if may_write(text, connection.dialect.name):
            if self.is_retried:
                self.refuse(SECOND_CONNECTION)
            session = _session_of(connection)
            if session is not None and (second := self._second_sessions.get(session)) is not None:
                second.has_written = True

        if self._deferred.has_locks and self._deferred.affect(text, connection):
            self.refuse(AFTER_DEFERRED_COMMIT)

    def end_savepoint(self, *, is_committed: bool) -> None:
        """Note a helper's `commit()` or `rollback()`."""
        if is_committed:
            self._deferred.update(self._uncommitted)
        self._uncommitted = ChangedTables()

    def check_end(self) -> None:
        """Flush the second sessions of the connection. Raises TransactionRequired if the rule was broken."""
        if self._refusal is not None:
            raise TransactionRequired(self._refusal)

        for session, second in list(self._second_sessions.items()):
            if second.has_rolled_back:
                raise TransactionRequired(UNDONE)
            if second.has_lost_changes:
                raise TransactionRequired(CLOSED_WITH_CHANGES)

            if self._session is not None and self.connection in connections_of(session):
                if second.has_pending_changes():
                    self._session.flush()
                    session.flush()
            elif second.has_uncommitted_changes() and not self._is_in_background(second):
                raise TransactionRequired(SECOND_CONNECTION if self.is_retried else UNCOMMITTED_CHANGES)

    def release(self) -> None:
        """Stop watching, because a task that outlives the transaction may use any session."""
        self._selectors.clear()
        self._own_tasks.clear()
        self._session = None
        self.connection = None
        self.on_second_session = None
        while self._second_sessions:
            self._second_sessions.popitem()[1].release()

    def _guard(self, second: SecondSession) -> None:
        is_joined = self.connection in connections_of(second.session)
        second.guard(self.connection if is_joined else None)
        if is_joined and self.has_savepoints:
            second.share_savepoint()
        if self.connection is None and self._session is not None and self.on_second_session is not None:
            self.on_second_session(self._session)

    def _is_in_background(self, second: SecondSession) -> bool:
        """Return whether a session belongs to a task that is still running, and can therefore still commit it."""
        task = second.task
        return not self.is_retried and task is not None and task not in self._own_tasks and not task.done()


def watch_of(target: Session | Connection) -> SessionWatch | None:
    """Return the watch of the running transaction that has this session or connection, or None."""
    watch = None if (reference := _watches.get(target)) is None else reference()
    return None if watch is None or watch._session is None else watch


def active_watches() -> tuple[SessionWatch, ...]:
    """Return the watches that select sessions in this context, the outermost first."""
    watches = _active.get()
    return watches and tuple(watch for watch in watches if watch._selectors)


def _session_of(connection: Connection) -> Session | None:
    return None if (reference := _sessions.get(connection)) is None else reference()


@event.listens_for(Session, "after_transaction_create")  # `session.add` causes it, long before any statement
def _note_second_session(session: Session, transaction: SessionTransaction) -> None:
    if transaction.parent is not None:
        return

    for connection in connections_of(session):
        if (watch := watch_of(connection)) is not None:
            watch.note_session(session)

    for watch in active_watches():
        if watch.selects(session, session.bind):
            watch.note_session(session)


@event.listens_for(Session, "after_attach")
def _note_added_object(session: Session, instance: object) -> None:
    if not _watches or session in _watches:
        return

    try:
        bind = session.get_bind(object_mapper(instance))
    except Exception as error:  # the session is not bound yet, or its class needs further arguments
        logger.debug("cannot tell to which connection a session will write: %s", type(error).__name__)
    else:
        if isinstance(bind, Connection):
            _note_chosen_connection(session, None, bind)


@event.listens_for(Session, "after_begin")
def _note_chosen_connection(session: Session, _transaction: object, connection: Connection) -> None:
    watch = watch_of(connection)
    if watch is None:
        _sessions[connection] = ref(session)
    elif session not in _watches and connection not in connections_of(session):
        note_connection(session, connection)
        watch.note_session(session)
