"""The transaction driver for SQLAlchemy sessions."""

from __future__ import annotations

import threading
from collections.abc import Sequence
from typing import Any, Self
from weakref import WeakSet

from sqlalchemy import Connection, Engine, Table, event, select, text
from sqlalchemy.exc import DBAPIError, IntegrityError, TimeoutError as PoolTimeout
from sqlalchemy.orm import Session

from reliamq.database import MYSQL, is_about_values
from reliamq.database.asyncpg_commits import defer_abort_check
from reliamq.database.faults import IN_TRANSACTION, InvalidCredentials, known_status
from reliamq.database.replication import UnreplicatedCommit, checks_every_commit, replicated_commit
from reliamq.database.transaction_control import ends_transaction
from reliamq.idempotency.drivers import ID_DISAPPEARED, Transaction, TransactionDriver
from reliamq.idempotency.late_threads import OUTAGE_PAUSE
from reliamq.idempotency.statements import BuildInsert, insert_id, row_of, touch_id
from reliamq.idempotency.tables import key_of
from reliamq.idempotency.versions import is_conflict
from reliamq.parts.credentials import CredentialsUnavailable
from reliamq.spi import ConfigurationError, EffectBusy, ProcessedId, TransactionRequired

__all__ = ["IS_BATCH", "SessionTransaction", "SqlAlchemyDriver"]

IS_BATCH = "reliamq_is_batch"  # a key in `Session.info`
MUST_NOT_END = (
    "a handler must not end its session's transaction: reliamq commits it together with the processed id. "
    "Raise an exception to roll back; use session.begin_nested() for a part that may fail by itself"
)

_fenced: WeakSet[Session | Connection] = WeakSet()
"""The sessions and connections that must not commit. Those of a failed handler stay here for as long as they exist."""
_watched_engines: WeakSet[Engine] = WeakSet()
_WATCHING_LOCK = threading.Lock()


class SqlAlchemyDriver(TransactionDriver):
    """Runs each transaction in a new `Session`.

    Args:
        engine: The engine for plain `def` handlers, or None if there are none.
        table: The table of processed ids.
        keep: For how many seconds processed ids are kept.
        build_insert: Returns the first statement of a transaction.
    """

    def __init__(self, engine: Engine | None, table: Table, *, keep: float, build_insert: BuildInsert) -> None:
        self._engine = engine
        self.table = table
        self.keep = keep
        self.build_insert = build_insert
        if engine is not None:  # now, because adding a listener is not safe while threads run the engine's listeners
            _watch_engine(engine)

    def open(self, identity: ProcessedId) -> SessionTransaction:
        if self._engine is None:
            raise ConfigurationError("a plain def handler needs a synchronous engine")
        return SessionTransaction(self, Session(self._engine, expire_on_commit=False), identity)

    def is_conflict(self, error: Exception) -> bool:
        return is_conflict(error)

    def add_to_batch(self, session: Session, identities: Sequence[ProcessedId]) -> None:
        """Insert more processed ids in a transaction that has begun. Raises IntegrityError if one already exists."""
        if identities:
            session.info[IS_BATCH] = True
            session.execute(insert_id(self.table), [row_of(identity, self.keep) for identity in identities])


class SessionTransaction(Transaction):
    """A transaction in a session. Used as a context manager, it closes the session, which rolls back."""

    def __init__(self, driver: SqlAlchemyDriver, session: Session, identity: ProcessedId) -> None:
        self._driver = driver
        self._session = session
        self._identity = identity
        self._is_commit_sent = False

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._session.close()

    @property
    def resource(self) -> Session:
        return self._session

    def begin(self) -> bool:
        session = self._session
        _watch_engine(session.get_bind().engine)
        dialect = _connect(session).dialect.name

        try:
            session.execute(*self._driver.build_insert(self._identity, dialect))
        except IntegrityError:  # only this statement has run, so no constraint of the user's raised it
            return False
        except DBAPIError as error:
            if not _is_outage(error):
                raise
            reason = str(error.orig).partition("\n")[0]
            raise EffectBusy(OUTAGE_PAUSE, f"the database takes no processed ids: {reason}") from error

        self._fence = _CommitFence(session, self._driver.table, self._identity)
        return True

    def commit(self) -> None:
        self._fence.lift(self._session)
        self._is_commit_sent = True
        _commit_replicated(self._session)

    def is_commit_unknown(self, error: Exception) -> bool:
        # One id proves nothing about a batch, because another worker may have applied just that message
        if not self._is_commit_sent or IS_BATCH in self._session.info:
            return False
        return isinstance(error, DBAPIError) and error.connection_invalidated

    def find_commit(self) -> bool:
        session = self._session
        session.rollback()
        _connect(session)

        try:
            # This insert waits while the database is still busy with the commit, and is never committed itself
            session.execute(insert_id(self._driver.table), row_of(self._identity, self._driver.keep))
        except IntegrityError:
            return True
        return False

    def confirm_replication(self) -> None:
        session = self._session
        dialect = session.get_bind().dialect.name
        if dialect == "sqlite":
            return

        try:
            session.rollback()
            is_stored = _connect(session).execute(*touch_id(self._driver.table, self._identity, dialect)).rowcount
            _commit_replicated(session)
        except DBAPIError as error:
            if not _is_outage(error):
                raise
            reason = str(error.orig).partition("\n")[0]
            raise EffectBusy(OUTAGE_PAUSE, f"cannot confirm that the processed id is replicated: {reason}") from error

        if not is_stored:
            raise EffectBusy(OUTAGE_PAUSE, ID_DISAPPEARED)


class _CommitFence:
    """Prevents a handler from ending its transaction, which reliamq commits together with the processed id."""

    def __init__(self, session: Session, table: Table, identity: ProcessedId) -> None:
        self._transaction = session.get_transaction()
        self._connection = session.connection()
        self._table = table
        self._identity = identity
        _fenced.add(session)
        _fenced.add(self._connection)

    def lift(self, session: Session) -> None:
        """Allow the commit, after the handler has returned. Raises TransactionRequired if the transaction is gone."""
        _fenced.discard(session)
        _fenced.discard(self._connection)
        is_same = session.get_transaction() is self._transaction
        if not is_same or not _is_open(session.connection(), self._table, self._identity):
            raise TransactionRequired(
                "the transaction is gone, and the processed id with it: the handler rolled it back, or caught an error "
                "after which the database aborted it. Raise an exception to roll back; use session.begin_nested() "
                "around a statement that may fail"
            )


def _watch_engine(engine: Engine) -> None:
    """Enforce the fence on the connections of an engine. Calling this again has no effect."""
    # Listeners for each connection would cost almost as much as an INSERT
    if engine in _watched_engines:
        return
    with _WATCHING_LOCK:
        if engine not in _watched_engines:
            event.listen(engine, "commit", _check_connection)
            event.listen(engine, "before_cursor_execute", _check_statement)
            _watched_engines.add(engine)


@event.listens_for(Session, "before_commit")
def _check_session(session: Session) -> None:
    if session in _fenced and not session.in_nested_transaction():  # savepoints are allowed
        raise TransactionRequired(MUST_NOT_END)


def _check_connection(connection: Connection) -> None:
    if connection in _fenced:
        # SQLAlchemy already considers the transaction ended. Dropping the connection makes the database roll back.
        connection.invalidate()
        raise TransactionRequired(MUST_NOT_END)


def _check_statement(connection: Connection, _cursor: object, statement: str, *_: object) -> None:
    if connection in _fenced and ends_transaction(statement, connection.dialect.name):
        raise TransactionRequired(MUST_NOT_END)


def _connect(session: Session) -> Connection:
    """Begin the session's transaction. Raises EffectBusy if the database is unreachable."""
    try:
        return session.connection()
    except (DBAPIError, PoolTimeout, OSError) as error:
        if not _is_outage(error):
            raise

        # EffectBusy uses up no attempt. Otherwise a ten-minute outage would dead-letter every message.
        reason = f"the database cannot be reached ({type(error).__name__})"
        if isinstance(error, PoolTimeout):
            reason = "all connections to the database are in use, or still being opened; are handlers slow, or hung?"
        elif isinstance(error, CredentialsUnavailable | InvalidCredentials):  # their text contains no secrets
            reason = f"the database cannot be used: {error}"
        raise EffectBusy(OUTAGE_PAUSE, reason) from error


def _is_outage(error: Exception) -> bool:
    """Return whether the database itself failed, as opposed to one transaction or one value."""
    return not is_conflict(error) and not is_about_values(error)


def _commit_replicated(session: Session) -> None:
    """Commit. Raises EffectBusy if the wait for a standby was cancelled, so that the next attempt waits again."""
    connection = session.connection()
    try:
        if checks_every_commit(connection.engine):
            session.commit()
        else:  # an engine that the user has created
            with replicated_commit(connection.connection.driver_connection):
                session.commit()
    except UnreplicatedCommit as error:
        raise EffectBusy(OUTAGE_PAUSE, str(error)) from error


def _is_open(connection: Connection, table: Table, identity: ProcessedId) -> bool:
    """Return whether the connection is still in the transaction that inserted the processed id."""
    # After a deadlock, MySQL rolls back, and the next statement begins a new transaction without the processed id
    if connection.dialect.name in MYSQL:
        return connection.scalar(select(table.c.message_id).filter_by(**key_of(identity))) is not None

    driver: Any = connection.connection.driver_connection
    if connection.dialect.name == "sqlite":  # SQLite rolls back by itself after some errors
        return bool(driver.in_transaction)

    if connection.dialect.name == "postgresql":  # after a failed statement, COMMIT silently rolls back
        if (status := known_status(connection)) is not None:
            return status == IN_TRANSACTION
        if not defer_abort_check(driver):
            connection.execute(text("SELECT 1"))  # raises in an aborted transaction
        if connection.dialect.driver == "asyncpg":
            return bool(driver.is_in_transaction())
    return True
