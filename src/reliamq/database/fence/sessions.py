"""Applies the fence to a SQLAlchemy session: to its statements, and to each `commit()` that it gives access to."""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any, NoReturn
from weakref import WeakKeyDictionary, ref

from sqlalchemy import Connection, Engine, event
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session, SessionTransaction, object_mapper
from sqlalchemy.pool import ConnectionPoolEntry, Pool, PoolProxiedConnection

from reliamq.database.connecting.servers import POSTGRESQL_DRIVERS
from reliamq.database.dialect_hooks import commit_hooks
from reliamq.database.faults import IN_FAILED_TRANSACTION, codes_of, has_failed
from reliamq.database.fence.dbapi import GONE, MUST_NOT_END, CommitFence, allow_driver_commit, refuse_driver_commit
from reliamq.database.fence.second_sessions import (
    CLOSED_WITH_CHANGES,
    SECOND_CONNECTION,
    SecondSession,
    connections_of,
    note_connection,
)
from reliamq.database.fence.statements import may_write
from reliamq.database.schema.tables import MYSQL
from reliamq.spi import ProcessedId, TransactionRequired

__all__ = ["SessionFence", "exclusive_fence", "fence_of"]

logger = logging.getLogger("reliamq.idempotency")

MUST_NOT_COMMIT = (
    f"{MUST_NOT_END}. For existing code that calls session.commit(), pass commit_as_savepoint=True to app.use_sessions"
)

HAS_INSERTED_ID = "SELECT current_setting('reliamq.lock_timeout', true) <> ''"
"""The insert of a processed id sets this for its transaction. Unlike the table, every role and search path sees it."""

Selector = Callable[[Session, Engine | Connection | None], bool]
"""Takes a session, and the bind that it uses."""

_fenced: WeakKeyDictionary[Session | Connection, ref[SessionFence]] = WeakKeyDictionary()
"""The sessions and connections that must not commit. Those of a failed handler stay here for as long as they exist."""
_owners: WeakKeyDictionary[PoolProxiedConnection, ref[Connection]] = WeakKeyDictionary()
"""The fenced connections by their checkouts, because a dialect's `do_commit` receives only the latter."""
_sessions: WeakKeyDictionary[Connection, ref[Session]] = WeakKeyDictionary()
"""The session of each connection. A provided session may have begun its transaction before the attempt."""
_exclusive: ContextVar[ref[SessionFence] | None] = ContextVar("reliamq.exclusive_fence", default=None)


class SessionFence(CommitFence):
    """Protects the current transaction of a session until `lift`. The caller must keep a reference to it."""

    def __init__(
        self, identity: ProcessedId, session: Session, connection: Connection, has_id: Callable[[], bool]
    ) -> None:
        pooled = connection.connection
        driver = pooled.driver_connection
        super().__init__(identity, connection.dialect.name, driver, connection.exec_driver_sql, has_id)
        self._session = session
        self._transaction = session.get_transaction()
        self.connection = connection
        self._second_sessions: dict[Session, SecondSession] = {}
        self.has_savepoints = False  # whether the session has `commit_as_savepoint`
        self._selectors: list[Selector] = []
        self._refusal: str | None = None
        # Other drivers do not show that a transaction has ended, so the server is asked instead
        self._asks_server = self._dialect == "postgresql" and connection.dialect.driver not in POSTGRESQL_DRIVERS

        # With a listener for `commit`, or any other event of connections, each checkout would build a dispatcher
        commit_hooks(connection.dialect).fence = _check_connection
        _owners[pooled] = ref(connection)
        _fenced[session] = ref(self)
        _fenced[connection] = ref(self)
        refuse_driver_commit(driver)

    def make_exclusive(self, selects: Selector) -> None:
        """Become the `exclusive_fence` of this context, and also watch the selected sessions that begin in it."""
        self._selectors.append(selects)
        _exclusive.set(ref(self))

    def refuse(self, reason: str) -> NoReturn:
        """Raise TransactionRequired, and do so again before the commit, because the handler may catch the error."""
        self._refusal = reason
        raise TransactionRequired(reason)

    def watch(self, session: Session) -> None:
        """Note that another session has begun a transaction."""
        if session is self._session:
            return

        if session not in self._second_sessions:
            self._second_sessions[session] = SecondSession(session, self.connection)
            if self.has_savepoints and self.connection in connections_of(session):
                self._second_sessions[session].share_savepoint()
        self._second_sessions[session].has_written = False

    def watches(self, connection: Connection) -> bool:
        """Return whether a connection belongs to a selected session, or to the engine of a watched one."""
        engine = connection.engine
        if any(session.bind is engine for session in self._second_sessions):
            return True

        session = None if (reference := _sessions.get(connection)) is None else reference()
        if session is None or connection is self.connection:
            return False
        return any(selects(session, engine) for selects in self._selectors)

    def check_statement(self, text: str) -> None:
        super().check_statement(text)
        if self._second_sessions and may_write(text, self._dialect):
            for second in self._second_sessions.values():
                second.has_written = True

    def end_call(self) -> None:
        """Flush the handler's second sessions. Raises TransactionRequired if a write was refused or discarded."""
        if self._refusal is not None:
            raise TransactionRequired(self._refusal)

        for session, second in list(self._second_sessions.items()):
            if second.has_rolled_back:
                raise TransactionRequired(GONE)
            if second.has_lost_changes:
                raise TransactionRequired(CLOSED_WITH_CHANGES)
            if not second.has_pending_changes():
                continue
            if self.connection not in connections_of(session):
                raise TransactionRequired(SECOND_CONNECTION)

            self._session.flush()
            session.flush()

    def release(self) -> None:
        """Stop watching other sessions and connections, which a task that outlives the handler may use."""
        self._selectors.clear()
        while self._second_sessions:
            self._second_sessions.popitem()[1].release()

    def lift(self) -> Connection:
        """Allow the commit and return its connection, or raise TransactionRequired if the transaction is gone."""
        session = self._session
        if session.get_transaction() is not self._transaction:
            raise TransactionRequired(GONE)

        connection = session.connection()
        driver = connection.connection.driver_connection
        if self._dialect in MYSQL:  # releasing the fence's savepoint would remove all later ones
            while (savepoint := session.get_nested_transaction()) is not None:
                savepoint.commit()

        self.check_success()
        if self._dialect == "postgresql" and self._is_lost(connection):
            raise TransactionRequired(GONE)

        del _fenced[session], _fenced[connection]
        allow_driver_commit(driver)
        self.release()
        return connection

    def _is_lost(self, connection: Connection) -> bool:
        """Return whether PostgreSQL would accept a COMMIT without storing the processed id."""
        if not self._asks_server:
            return has_failed(connection)

        try:
            return not (connection.exec_driver_sql(HAS_INSERTED_ID).scalar() or self._has_id())
        except DBAPIError as error:
            if IN_FAILED_TRANSACTION not in codes_of(error.orig):
                raise
            return True

    def inspect_failure(self) -> None:
        session = self._session
        if session.get_transaction() is not self._transaction:
            return

        if self._dialect in MYSQL and not self.connection.invalidated:
            _roll_back_savepoints(session)
        elif not session.is_active:  # a flush has failed and rolled back, and the fence has seen its statements
            return
        elif self._asks_server and isinstance(session.bind, Engine):  # a test's connection must keep its transaction
            self._find_early_commit()
        super().inspect_failure()

    def _find_early_commit(self) -> None:
        try:
            _roll_back_savepoints(self._session)
            self.connection.connection.rollback()
            self._note_end()
        except Exception as error:  # probably a lost connection. It must not replace the handler's error
            logger.info("cannot inspect the transaction of a failed handler: %s", type(error).__name__)


def fence_of(target: Session | Connection) -> SessionFence | None:
    """Return the fence of a running handler's session or connection, or None."""
    return None if (reference := _fenced.get(target)) is None else reference()


def exclusive_fence() -> SessionFence | None:
    """Return the fence of the handler that runs in this context, if it may write only on its own connection."""
    fence = None if (reference := _exclusive.get()) is None else reference()
    return None if fence is None or not fence._selectors else fence


def _roll_back_savepoints(session: Session) -> None:
    while (savepoint := session.get_nested_transaction()) is not None:
        try:
            savepoint.rollback()
        except DBAPIError as error:  # it has ended with its transaction. That must not replace the handler's error
            logger.info("cannot roll back a savepoint of a failed handler: %s", type(error).__name__)


@event.listens_for(Session, "before_commit")
def _check_session(session: Session) -> None:
    if session in _fenced and not session.in_nested_transaction():  # savepoints are allowed
        raise TransactionRequired(MUST_NOT_COMMIT)


@event.listens_for(Session, "after_transaction_create")  # `session.add` causes it, long before any statement
def _note_second_session(session: Session, transaction: SessionTransaction) -> None:
    if transaction.parent is not None:
        return

    for connection in connections_of(session):
        if (fence := fence_of(connection)) is not None:
            fence.watch(session)

    fence = exclusive_fence()
    if fence is not None and any(selects(session, session.bind) for selects in fence._selectors):
        fence.watch(session)


@event.listens_for(Session, "after_attach")
def _note_added_object(session: Session, instance: object) -> None:
    if not _fenced or session in _fenced:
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
    _sessions[connection] = ref(session)

    fence = fence_of(connection)
    if fence is not None and session not in _fenced and connection not in connections_of(session):
        note_connection(session, connection)
        fence.watch(session)


def _check_connection(pooled: Any) -> None:
    owner = _owners.get(pooled) if isinstance(pooled, PoolProxiedConnection) else None
    connection = None if owner is None else owner()
    if connection is not None and connection in _fenced and connection.in_transaction():
        # SQLAlchemy will consider the transaction ended. Dropping the connection makes the database roll back.
        connection.invalidate()
        raise TransactionRequired(MUST_NOT_END)


# For all engines, because adding a listener to an engine is not safe while threads run that engine's listeners
@event.listens_for(Engine, "do_execute")
@event.listens_for(Engine, "do_executemany")
def _check_statement(_cursor: object, statement: str, _parameters: object, context: Any) -> None:
    if context is None or (reference := _fenced.get(connection := context.root_connection)) is None:
        return

    if (pooled := connection.connection) not in _owners:  # the connection was invalidated, and has reconnected
        _owners[pooled] = ref(connection)
    if (fence := reference()) is not None:
        fence.check_statement(statement)


@event.listens_for(Engine, "do_execute_no_params")
def _check_plain_statement(cursor: object, statement: str, context: Any) -> None:
    _check_statement(cursor, statement, (), context)


@event.listens_for(Pool, "checkin")  # not for each engine, because tenants share a pool that threads are already using
def _lift_on_return(_connection: object, record: ConnectionPoolEntry) -> None:
    allow_driver_commit(record.driver_connection)
