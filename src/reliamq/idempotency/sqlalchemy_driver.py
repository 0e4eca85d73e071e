"""The transaction driver for SQLAlchemy sessions."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any, Self
from weakref import WeakKeyDictionary, WeakSet, ref

from sqlalchemy import Connection, Dialect, Engine, Table, event, select
from sqlalchemy.exc import DBAPIError, IntegrityError, TimeoutError as PoolTimeout
from sqlalchemy.orm import Session
from sqlalchemy.pool import ConnectionPoolEntry, Pool, PoolProxiedConnection

from reliamq.database import MYSQL, has_failed, is_about_values
from reliamq.database.direct import insert_directly
from reliamq.database.faults import InvalidCredentials
from reliamq.database.planner import SET_INDEX_SCANS
from reliamq.database.replication import UnreplicatedCommit, checks_every_commit, replicated_commit
from reliamq.database.session_state.hooks import SetupFailed
from reliamq.idempotency.drivers import ID_DISAPPEARED, Transaction, TransactionDriver
from reliamq.idempotency.fence import (
    GONE,
    MUST_NOT_END,
    CommitFence,
    allow_driver_commit,
    partly_applied,
    refuse_driver_commit,
)
from reliamq.idempotency.late_threads import OUTAGE_PAUSE
from reliamq.idempotency.lock_timeouts import mysql_lock_timeouts
from reliamq.idempotency.lock_waits import LockWaits
from reliamq.idempotency.statements import (
    BuildInsert,
    fingerprint_row,
    insert_id,
    row_of,
    select_other_fingerprint,
    touch_id,
)
from reliamq.idempotency.tables import key_of
from reliamq.idempotency.versions import is_conflict
from reliamq.parts.credentials import CredentialsUnavailable
from reliamq.runtime.errors import summarize_database_error
from reliamq.spi import ConfigurationError, EffectBusy, ProcessedId, TransactionRequired

__all__ = ["IS_BATCH", "SessionTransaction", "SqlAlchemyDriver"]

logger = logging.getLogger("reliamq.idempotency")

IS_BATCH = "reliamq_is_batch"  # the key in `Session.info` of the processed ids after a batch's first
HAS_FINGERPRINT = "reliamq_has_fingerprint"  # whether the first has one, so that the table has the column

_fenced: WeakKeyDictionary[Session | Connection, ref[CommitFence]] = WeakKeyDictionary()
"""The sessions and connections that must not commit. Those of a failed handler stay here for as long as they exist."""
_owners: WeakKeyDictionary[PoolProxiedConnection, ref[Connection]] = WeakKeyDictionary()
"""The fenced connections by their checkouts, because a dialect's `do_commit` receives only the latter."""
_watched_dialects: WeakSet[Dialect] = WeakSet()
_WATCHING_LOCK = threading.Lock()


class SqlAlchemyDriver(TransactionDriver):
    """Runs each transaction in a new `Session`.

    Args:
        engine: The engine for plain `def` handlers, or None if there are none.
        table: The table of processed ids.
        waits: Provides the lock timeouts.
        keep: For how many seconds processed ids are kept.
        build_insert: Returns the first statement of a transaction.
        is_direct: Whether that statement is suitable for `insert_directly`.
    """

    def __init__(
        self,
        engine: Engine | None,
        table: Table,
        waits: LockWaits,
        *,
        keep: float,
        build_insert: BuildInsert,
        is_direct: bool,
    ) -> None:
        self._engine = engine
        self.table = table
        self.waits = waits
        self.keep = keep
        self.partly_applied: set[ProcessedId] = set()  # from failed batches, until each has had its own attempt
        self.build_insert = build_insert
        self.is_direct = is_direct

    def open(self, identity: ProcessedId) -> SessionTransaction:
        if self._engine is None:
            raise ConfigurationError("a plain def handler needs a synchronous engine")
        return SessionTransaction(self, Session(self._engine, expire_on_commit=False), identity)

    def is_conflict(self, error: Exception) -> bool:
        return is_conflict(error)

    def add_to_batch(self, session: Session, identities: Sequence[ProcessedId]) -> None:
        """Insert more processed ids in a transaction that has begun. Raises IntegrityError if one already exists."""
        if not identities:
            return

        rows = [row_of(identity, self.keep) for identity in identities]
        if session.info.get(HAS_FINGERPRINT):
            rows = [row | fingerprint_row(identity) for row, identity in zip(rows, identities, strict=True)]

        session.info[IS_BATCH] = identities
        session.execute(insert_id(self.table), rows)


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
        connection = _connect(self._session)

        try:
            if not self._insert_id(connection):
                self._check_duplicate()
                return False
            self._set_fence(connection)
        except DBAPIError as error:
            if not _is_outage(error):
                raise
            reason = str(error.orig).partition("\n")[0]
            raise EffectBusy(OUTAGE_PAUSE, f"the database takes no processed ids: {reason}") from error

        return True

    def _insert_id(self, connection: Connection) -> bool:
        statement, row = self._driver.build_insert(self._identity, connection.dialect.name)
        fingerprint = fingerprint_row(self._identity)
        row = row | fingerprint
        self._session.info[HAS_FINGERPRINT] = bool(fingerprint)

        with _lock_timeouts(connection, self._driver.waits):
            try:
                if not (self._driver.is_direct and insert_directly(connection, statement, row)):
                    connection.execute(statement, row).close()
            except IntegrityError:  # only this statement has run, so no constraint of the user's raised it
                return False
        return True

    def _check_duplicate(self) -> None:
        if self._identity in self._driver.partly_applied:
            self._driver.partly_applied.discard(self._identity)
            raise partly_applied()

    def _set_fence(self, connection: Connection) -> None:
        session = self._session
        pooled = connection.connection
        driver = pooled.driver_connection
        has_id = partial(_has_id, connection, self._driver.table, self._identity)
        self._fence = CommitFence(self._identity, connection.dialect.name, driver, connection.exec_driver_sql, has_id)
        self._transaction = session.get_transaction()
        self._connection = connection

        _watch_commits(connection.dialect)
        _owners[pooled] = ref(connection)
        _fenced[session] = ref(self._fence)
        _fenced[connection] = ref(self._fence)
        refuse_driver_commit(driver)

    def check_failure(self, error: Exception) -> None:
        session = self._session
        can_inspect = not self._is_commit_sent and session.get_transaction() is self._transaction
        if can_inspect and self._connection.dialect.name in MYSQL and not self._connection.invalidated:
            _roll_back_savepoints(session)
        elif not session.is_active:  # a flush has failed and rolled back, and the fence has seen its statements
            can_inspect = False

        try:
            self._fence.check_failure(error, can_inspect=can_inspect)
        finally:
            if self._fence.has_committed and IS_BATCH in session.info:
                self._driver.partly_applied.update([self._identity, *session.info[IS_BATCH]])

    def commit(self) -> None:
        session = self._session
        if session.get_transaction() is not self._transaction:
            raise TransactionRequired(GONE)

        connection = session.connection()
        driver = connection.connection.driver_connection
        if connection.dialect.name in MYSQL:  # releasing the fence's savepoint would remove all later ones
            while (savepoint := session.get_nested_transaction()) is not None:
                savepoint.commit()

        self._fence.check_success()
        if connection.dialect.name == "postgresql" and has_failed(connection):  # COMMIT would silently roll back
            raise TransactionRequired(GONE)

        del _fenced[session], _fenced[connection]
        allow_driver_commit(driver)
        self._is_commit_sent = True
        _commit_replicated(session, connection)

    def is_commit_unknown(self, error: Exception) -> bool:
        # One id proves nothing about a batch, because another worker may have applied just that message
        if not self._is_commit_sent or IS_BATCH in self._session.info or self._fence.has_committed:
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
            connection = _connect_for_lookup(session)
            is_stored = connection.execute(*touch_id(self._driver.table, self._identity, dialect)).rowcount
            _commit_replicated(session, connection)
        except DBAPIError as error:
            if not _is_outage(error):
                raise
            reason = str(error.orig).partition("\n")[0]
            raise EffectBusy(OUTAGE_PAUSE, f"cannot confirm that the processed id is replicated: {reason}") from error

        if not is_stored:
            raise EffectBusy(OUTAGE_PAUSE, ID_DISAPPEARED)

    def is_id_reused(self) -> bool:
        query = select_other_fingerprint(self._driver.table)
        row = {**key_of(self._identity), **fingerprint_row(self._identity)}

        try:
            return _connect_for_lookup(self._session).scalar(query, row) is not None
        except DBAPIError as error:
            reason = str(error.orig).partition("\n")[0]
            raise EffectBusy(OUTAGE_PAUSE, f"cannot read the processed id of a duplicate: {reason}") from error


def _lock_timeouts(connection: Connection, waits: LockWaits) -> AbstractContextManager[None]:
    if connection.dialect.name not in MYSQL:
        return nullcontext()

    def close_later() -> None:
        if not connection.invalidated:
            connection.connection.invalidate(soft=True)

    return mysql_lock_timeouts(waits.timeouts(), connection.exec_driver_sql, close_later)


def _roll_back_savepoints(session: Session) -> None:
    while (savepoint := session.get_nested_transaction()) is not None:
        try:
            savepoint.rollback()
        except DBAPIError as error:  # it has ended with its transaction. That must not replace the handler's error
            logger.info("cannot roll back a savepoint of a failed handler: %s", type(error).__name__)


def _has_id(connection: Connection, table: Table, identity: ProcessedId) -> bool:
    return connection.scalar(select(table.c.message_id).filter_by(**key_of(identity))) is not None


def _watch_commits(dialect: Dialect) -> None:
    """Enforce the fence on the commits of a dialect's connections. Calling this again has no effect."""
    # With a listener for `commit`, or any other event of connections, each checkout would build a dispatcher for all
    if dialect in _watched_dialects:
        return
    with _WATCHING_LOCK:
        if dialect not in _watched_dialects:
            setattr(dialect, "do_commit", partial(_commit_unless_fenced, dialect.do_commit))  # noqa: B010
            _watched_dialects.add(dialect)


@event.listens_for(Session, "before_commit")
def _check_session(session: Session) -> None:
    if session in _fenced and not session.in_nested_transaction():  # savepoints are allowed
        raise TransactionRequired(MUST_NOT_END)


def _commit_unless_fenced(commit: Callable[[Any], None], pooled: Any) -> None:
    owner = _owners.get(pooled) if isinstance(pooled, PoolProxiedConnection) else None
    connection = None if owner is None else owner()
    if connection is not None and connection in _fenced and connection.in_transaction():
        # SQLAlchemy will consider the transaction ended. Dropping the connection makes the database roll back.
        connection.invalidate()
        raise TransactionRequired(MUST_NOT_END)
    commit(pooled)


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


def _connect(session: Session) -> Connection:
    """Begin the session's transaction. Raises EffectBusy if the database is unreachable."""
    try:
        return session.connection()
    except (DBAPIError, PoolTimeout, OSError) as error:
        if not _is_outage(error):
            raise

        # EffectBusy uses up no attempt. Otherwise a ten-minute outage would dead-letter every message.
        reason = f"the database cannot be reached ({summarize_database_error(error)})"
        if isinstance(error, PoolTimeout):
            reason = "all connections to the database are in use, or still being opened; are handlers slow, or hung?"
        elif isinstance(error, CredentialsUnavailable | InvalidCredentials | SetupFailed):  # their text has no secrets
            reason = f"the database cannot be used: {error}"
        raise EffectBusy(OUTAGE_PAUSE, reason) from error


def _connect_for_lookup(session: Session) -> Connection:
    """Like `_connect`, for a transaction that only looks up the processed id of a duplicate."""
    connection = _connect(session)
    if connection.dialect.driver == "asyncpg":  # psycopg drops its cached plans when it rolls a duplicate back
        connection.exec_driver_sql(SET_INDEX_SCANS)
    return connection


def _is_outage(error: Exception) -> bool:
    """Return whether the database itself failed, as opposed to one transaction or one value."""
    return not is_conflict(error) and not is_about_values(error)


def _commit_replicated(session: Session, connection: Connection) -> None:
    """Commit. Raises EffectBusy if the wait for a standby was cancelled, so that the next attempt waits again."""
    try:
        if checks_every_commit(connection.engine):
            session.commit()
        else:  # an engine that the user has created
            with replicated_commit(connection.connection.driver_connection):
                session.commit()
    except UnreplicatedCommit as error:
        raise EffectBusy(OUTAGE_PAUSE, str(error)) from error
