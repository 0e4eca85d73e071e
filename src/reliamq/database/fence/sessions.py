"""Applies the fence to a SQLAlchemy session: to its statements, and to each `commit()` that it gives access to."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any
from weakref import WeakKeyDictionary, ref

from sqlalchemy import Connection, Engine, event
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session
from sqlalchemy.pool import ConnectionPoolEntry, Pool, PoolProxiedConnection

from reliamq.database.connecting.servers import POSTGRESQL_DRIVERS
from reliamq.database.dialect_hooks import commit_hooks
from reliamq.database.faults import IN_FAILED_TRANSACTION, codes_of, has_failed
from reliamq.database.fence.dbapi import GONE, MUST_NOT_END, CommitFence, allow_driver_commit, refuse_driver_commit
from reliamq.database.fence.watch import SessionWatch, watch_of
from reliamq.database.schema.tables import MYSQL
from reliamq.spi import ProcessedId, TransactionRequired

__all__ = ["SessionFence", "fence_of"]

logger = logging.getLogger("reliamq.idempotency")

MUST_NOT_COMMIT = (
    f"{MUST_NOT_END}. For existing code that calls session.commit(), pass commit_as_savepoint=True to app.use_sessions"
)

HAS_INSERTED_ID = "SELECT current_setting('reliamq.lock_timeout', true) <> ''"
"""The insert of a processed id sets this for its transaction. Unlike the table, every role and search path sees it."""

_fenced: WeakKeyDictionary[Session | Connection, ref[SessionFence]] = WeakKeyDictionary()
"""The sessions and connections that must not commit. Those of a failed handler stay here for as long as they exist."""
_owners: WeakKeyDictionary[PoolProxiedConnection, ref[Connection]] = WeakKeyDictionary()
"""The fenced connections by their checkouts, because a dialect's `do_commit` receives only the latter."""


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
        self.watch = SessionWatch(is_retried=True)
        self.watch.begin(session)
        self.watch.attach(connection)
        # Other drivers do not show that a transaction has ended, so the server is asked instead
        self._asks_server = self._dialect == "postgresql" and connection.dialect.driver not in POSTGRESQL_DRIVERS

        # With a listener for `commit`, or any other event of connections, each checkout would build a dispatcher
        commit_hooks(connection.dialect).fence = _check_connection
        _owners[pooled] = ref(connection)
        _fenced[session] = ref(self)
        _fenced[connection] = ref(self)
        refuse_driver_commit(driver)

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
        self.watch.release()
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
    if context is None:
        return

    connection = context.root_connection
    if (watch := watch_of(connection)) is not None:
        watch.note_own_statement(statement, connection.dialect.name)
    if (reference := _fenced.get(connection)) is None:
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
