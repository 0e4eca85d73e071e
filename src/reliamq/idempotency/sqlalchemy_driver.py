"""The transaction driver for SQLAlchemy sessions."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from typing import Self

from sqlalchemy import Connection, Engine, Table
from sqlalchemy.exc import DBAPIError, TimeoutError as PoolTimeout
from sqlalchemy.ext.asyncio import async_session
from sqlalchemy.orm import Session

from reliamq.database import MYSQL
from reliamq.database.conflicts import is_conflict
from reliamq.database.faults import InvalidCredentials, is_integrity_error
from reliamq.database.fence.sessions import SessionFence, fence_of
from reliamq.database.inserts.direct import insert_directly
from reliamq.database.safeguards.planner import SET_INDEX_SCANS
from reliamq.database.safeguards.replication import UnreplicatedCommit, checks_every_commit, replicated_commit
from reliamq.database.session_state.hooks import SetupFailed
from reliamq.database.sessions.connections import is_application_engine, is_on_same_database
from reliamq.database.sessions.factory import SessionFactory, select_factory
from reliamq.database.sessions.isolation import IsolationSession
from reliamq.database.sessions.managed import commit_session
from reliamq.database.sessions.savepoints import end_savepoints, keep_changes
from reliamq.handlers.sessions import session_request
from reliamq.idempotency.drivers import ID_DISAPPEARED, POOL_EXHAUSTED, Transaction, TransactionDriver, partly_applied
from reliamq.idempotency.late_threads import OUTAGE_PAUSE
from reliamq.idempotency.lock_timeouts import mysql_lock_timeouts
from reliamq.idempotency.lock_waits import LockWaits
from reliamq.idempotency.renewals import renew_id
from reliamq.idempotency.statements import (
    BuildInsert,
    fingerprint_row,
    insert_id,
    row_of,
    select_id,
    select_other_fingerprint,
    touch_id,
)
from reliamq.idempotency.tables import key_of
from reliamq.outages import may_be_outage
from reliamq.parts.credentials import CredentialsUnavailable
from reliamq.runtime.errors import summarize_database_error, summarize_error
from reliamq.spi import ConfigurationError, EffectBusy, ProcessedId

__all__ = ["IS_BATCH", "SessionTransaction", "SqlAlchemyDriver"]

IS_BATCH = "reliamq_is_batch"  # the key in `Session.info` of the processed ids after a batch's first
HAS_FINGERPRINT = "reliamq_has_fingerprint"  # whether the first has one, so that the table has the column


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
        self.factories: Mapping[bool, SessionFactory] = {}

    def factory(self, *, is_async: bool) -> SessionFactory | None:
        """Return the factory for the current handler's session, or None for the default session."""
        return select_factory(self.factories, session_request.get().session_class, is_async=is_async)

    @contextmanager
    def open(self, identity: ProcessedId) -> Iterator[SessionTransaction]:
        if self._engine is None:
            raise ConfigurationError("a plain def handler needs a synchronous engine")

        factory = self.factory(is_async=False)
        opening = (
            nullcontext(IsolationSession(self._engine, expire_on_commit=False))
            if factory is None
            else factory.for_handler(self._engine)
        )
        with opening as session, session, SessionTransaction(self, session, identity, factory) as transaction:
            yield transaction

    def is_conflict(self, error: Exception) -> bool:
        return is_conflict(error)

    def add_to_batch(self, session: Session, identities: Sequence[ProcessedId]) -> None:
        """Insert more processed ids in a transaction that has begun. Raises DBAPIError if one already exists."""
        if not identities:
            return

        rows = [row_of(identity, self.keep) for identity in identities]
        if session.info.get(HAS_FINGERPRINT):
            rows = [row | fingerprint_row(identity) for row, identity in zip(rows, identities, strict=True)]

        session.info[IS_BATCH] = identities
        session.connection().execute(insert_id(self.table), rows)
        keep_changes(session)

    def end_call(self, session: Session) -> None:
        """Flush and empty a session after one call of a batch."""
        if (fence := fence_of(session)) is not None:
            fence.watch.check_end()
        session.flush()
        keep_changes(session)
        session.expunge_all()


class SessionTransaction(Transaction):
    """A transaction in a session. Use it as a context manager, and close the session afterwards, which rolls back."""

    def __init__(
        self, driver: SqlAlchemyDriver, session: Session, identity: ProcessedId, factory: SessionFactory | None
    ) -> None:
        self._factory = factory
        self._driver = driver
        self._session = session
        self._identity = identity
        self._is_commit_sent = False

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if (fence := fence_of(self._session)) is not None:
            fence.watch.release()

    @property
    def resource(self) -> Session:
        return self._session

    def begin(self) -> bool:
        connection = _connect(self._session)

        try:
            if not self._insert_id(connection):
                self._check_duplicate()
                return False
            has_id = partial(_has_id, connection, self._driver.table, self._identity)
            self._fence = SessionFence(self._identity, self._session, connection, has_id)
            if self._factory is not None:
                self._factory.begin_handler(self._session, self._fence)
        except DBAPIError as error:
            if not may_be_outage(error):
                raise
            if is_application_engine(self._session.bind):  # its pool would keep a connection to a former primary
                connection.invalidate()
            reason = str(error.orig).partition("\n")[0]
            raise EffectBusy(OUTAGE_PAUSE, f"the database takes no processed ids: {reason}") from error

        if provided := session_request.get().provided:
            self._fence.watch.select(partial(_is_provided, provided, connection))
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
            except DBAPIError as error:
                if not is_integrity_error(error):
                    raise
                return False  # only this statement has run, so no constraint of the user's raised it
        return True

    def _check_duplicate(self) -> None:
        if self._identity in self._driver.partly_applied:
            self._driver.partly_applied.discard(self._identity)
            raise partly_applied()

    def check_failure(self, error: Exception) -> None:
        if not self._is_commit_sent:
            self._fence.inspect_failure()

        if self._fence.has_committed:
            if IS_BATCH in self._session.info:
                self._driver.partly_applied.update([self._identity, *self._session.info[IS_BATCH]])
            raise partly_applied() from error

    def commit(self) -> None:
        self._fence.watch.check_end()
        end_savepoints(self._session)
        connection = self._fence.lift()
        self._is_commit_sent = True
        _commit_replicated(partial(commit_session, self._session), connection)

    def is_commit_unknown(self, error: Exception) -> bool:
        # One id proves nothing about a batch, because another worker may have applied just that message
        if not self._is_commit_sent or IS_BATCH in self._session.info or self._fence.has_committed:
            return False
        return isinstance(error, DBAPIError) and error.connection_invalidated

    def find_commit(self) -> bool:
        session = self._session
        session.rollback()
        connection = _connect(session)

        try:
            # This insert waits while the database is still busy with the commit, and is never committed itself
            connection.execute(insert_id(self._driver.table), row_of(self._identity, self._driver.keep))
        except DBAPIError as error:
            if not is_integrity_error(error):
                raise
            return True
        return False

    def confirm_replication(self) -> None:
        session = self._session
        dialect = session.get_bind().dialect.name

        try:
            session.rollback()
            connection = _connect_for_lookup(session)
            is_stored = connection.execute(*touch_id(self._driver.table, self._identity, dialect)).rowcount
            connection.execute(*renew_id(self._driver.table, self._identity, dialect, self._driver.keep))
            _commit_replicated(connection.commit, connection)  # the session's listeners would repeat their effects
        except DBAPIError as error:
            if not may_be_outage(error):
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


def _is_provided(
    classes: tuple[type, ...], own: Connection, session: Session, bind: Engine | Connection | None
) -> bool:
    """Return whether a session has one of the provided classes, and its bind leads to the handler's database."""
    # Events receive the synchronous session inside an AsyncSession
    has_class = isinstance(session, classes) or isinstance(async_session(session), classes)
    return has_class and is_on_same_database(bind, own)


def _has_id(connection: Connection, table: Table, identity: ProcessedId) -> bool:
    return connection.scalar(select_id(table), key_of(identity)) is not None


def _connect(session: Session) -> Connection:
    """Begin the session's transaction. Raises EffectBusy if the database is unreachable."""
    try:
        return session.connection()
    except (DBAPIError, PoolTimeout, OSError) as error:
        if not may_be_outage(error):
            raise

        # EffectBusy uses up no attempt. Otherwise a ten-minute outage would dead-letter every message.
        reason = f"the database cannot be reached ({summarize_database_error(error)})"
        if isinstance(error, PoolTimeout):
            reason = POOL_EXHAUSTED
        elif isinstance(error, CredentialsUnavailable | InvalidCredentials | SetupFailed):  # their text has no secrets
            reason = f"the database cannot be used: {error}"
        raise EffectBusy(OUTAGE_PAUSE, reason) from error
    except Exception as error:
        if not is_application_engine(session.bind):
            raise
        # A cloud connector or a listener can raise anything, and the message is not at fault
        raise EffectBusy(OUTAGE_PAUSE, f"the application's session cannot begin: {summarize_error(error)}") from error


def _connect_for_lookup(session: Session) -> Connection:
    """Like `_connect`, for a transaction that only looks up the processed id of a duplicate."""
    connection = _connect(session)
    if connection.dialect.driver == "asyncpg":  # psycopg drops its cached plans when it rolls a duplicate back
        connection.exec_driver_sql(SET_INDEX_SCANS)
    return connection


def _commit_replicated(commit: Callable[[], None], connection: Connection) -> None:
    """Commit. Raises EffectBusy if the wait for a standby was cancelled, so that the next attempt waits again."""
    try:
        if checks_every_commit(connection.engine):
            commit()
        else:  # an engine that the user has created
            with replicated_commit(connection.connection.driver_connection):
                commit()
    except UnreplicatedCommit as error:
        raise EffectBusy(OUTAGE_PAUSE, str(error)) from error
