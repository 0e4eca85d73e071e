"""The transaction driver for Django: a handler runs in `transaction.atomic()`, with its processed id (I1).

Threads, retries, the inbox table and its cleanup are those of `reliamq.idempotency.TransactionGuard`.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, asynccontextmanager, contextmanager, nullcontext
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial
from typing import Any, cast

from django.db import DataError, Error, IntegrityError, InterfaceError, OperationalError, connections, transaction
from sqlalchemy import Insert, Table
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.app import MAX_IDLE_TIMEOUT, THREAD_IDLE_MARGIN
from reliamq.database import open_engine
from reliamq.database.fence.dbapi import CommitFence
from reliamq.database.safeguards.replication import UnreplicatedCommit, watch_for_cancelled_wait
from reliamq.django.connections import (
    discard_connection,
    follow_primary,
    fresh_connections,
    limit_orphaned_transactions,
)
from reliamq.django.fence import ADVICE, ENDED, fenced
from reliamq.django.statements import count_changed_rows, execute, execute_text
from reliamq.idempotency import TransactionGuard, is_conflict
from reliamq.idempotency.drivers import ID_DISAPPEARED, Transaction, TransactionDriver, partly_applied
from reliamq.idempotency.inbox import limit_late_threads
from reliamq.idempotency.late_threads import OUTAGE_PAUSE
from reliamq.idempotency.lock_timeouts import mysql_lock_timeouts
from reliamq.idempotency.lock_waits import LockTimeouts, LockWaits
from reliamq.idempotency.renewals import renew_id
from reliamq.idempotency.statements import BuildInsert, fingerprint_row, select_id, select_other_fingerprint, touch_id
from reliamq.settings import Settings
from reliamq.spi import ConfigurationError, EffectBusy, ProcessedId, TransactionRequired
from reliamq.stores import require_database

__all__ = ["AtomicGuard", "open_guard"]

logger = logging.getLogger("reliamq.django")


@asynccontextmanager
async def open_guard(settings: Settings, alias: str, longest: timedelta) -> AsyncIterator[AtomicGuard]:
    """Open the guard.

    Args:
        settings: The application's settings.
        alias: The entry of `DATABASES` that has reliamq's tables.
        longest: The longest timeout of the guarded handlers.
    """
    if not connections[alias].settings_dict["AUTOCOMMIT"]:
        raise ConfigurationError(f"DATABASES['{alias}'] has AUTOCOMMIT off, so no effect would commit; turn it on")

    follow_primary(connections[alias])
    url = require_database(settings, 'effects="transaction"')

    async with open_engine(url) as engine:
        yield AtomicGuard(engine, alias, settings, longest)


class AtomicGuard(TransactionGuard):
    """Runs plain `def` handlers in Django transactions on the database `alias`. `engine` is only for maintenance."""

    def __init__(self, engine: AsyncEngine, alias: str, settings: Settings, longest: timedelta) -> None:
        super().__init__(
            engine,
            keep=settings.worker.processed_window,
            threads=1 if engine.dialect.name == "sqlite" else settings.database_pool_size,  # each has a connection
            wait=settings.worker.lease,
            idle=min(longest, MAX_IDLE_TIMEOUT) + THREAD_IDLE_MARGIN,
            tables=settings.tables,
        )
        self._driver = DjangoDriver(alias, self.marking, self._waits)
        limit_late_threads(self, min(longest, MAX_IDLE_TIMEOUT))


class DjangoDriver(TransactionDriver):
    """Runs each transaction in `atomic()`, on the current thread's connection."""

    def __init__(self, alias: str, build_insert: BuildInsert, waits: LockWaits) -> None:
        self._waits = waits
        self._alias = alias
        self._build_insert = build_insert

    @contextmanager
    def open(self, identity: ProcessedId) -> Iterator[Transaction]:
        with fresh_connections(), ExitStack() as atomic:
            connection = connections[self._alias]
            insert, values = self._build_insert(identity, connection.vendor)
            values |= fingerprint_row(identity)
            yield _AtomicTransaction(connection, identity, insert, values, self._waits.timeouts(), atomic)

    def is_conflict(self, error: Exception) -> bool:
        return isinstance(error, Error) and _is_conflict(error)


class _Duplicate(Exception):
    """The processed id already exists."""


@dataclass
class _AtomicTransaction(Transaction):
    """One outermost `atomic()` block.

    Attributes:
        insert: The statement that inserts the processed id.
        values: Its parameters.
        atomic: Holds the open block. Closing it commits, and an exception that passes through it rolls back.
        is_handled: The handler has returned, and the transaction was still intact.
        is_committed: Django has reported the commit, and its replication is confirmed.
    """

    connection: Any
    identity: ProcessedId
    insert: Insert
    values: Mapping[str, object]
    timeouts: LockTimeouts
    atomic: ExitStack
    fence: CommitFence = field(init=False)
    is_handled: bool = False
    is_committed: bool = False
    was_wait_cancelled: Callable[[], bool] = field(default=lambda: False)

    @property
    def resource(self) -> None:
        return None

    def begin(self) -> bool:
        try:
            self.atomic.enter_context(self._atomic_with_id())
        except _Duplicate:
            return False

        self.connection.on_commit(self._note_commit)  # runs before the handler's callbacks
        return True

    def commit(self) -> None:
        self._check_intact()
        try:
            with self.atomic:
                self.is_handled = True
        except Exception:
            if not self.is_committed:
                raise
            # A retry would find the processed id, and would not run the callbacks either
            logger.exception("message %s is applied, but an on_commit callback failed", self.identity.message_id)

        if not self.is_committed:
            raise TransactionRequired(ENDED)

    def check_failure(self, error: Exception) -> None:
        if self.connection.in_atomic_block and not self.connection.closed_in_transaction:
            self.connection.set_rollback(False)  # allows queries; the error still rolls the block back
            self.fence.inspect_failure()
        if self.fence.has_committed:
            raise partly_applied() from error

    def is_commit_unknown(self, error: Exception) -> bool:
        if self.fence.has_committed:  # the processed id then proves nothing
            return False
        return self.is_handled and isinstance(error, OperationalError | InterfaceError) and not _is_conflict(error)

    def find_commit(self) -> bool:
        discard_connection(self.connection)
        try:
            with self._atomic_with_id():  # waits while the database is still busy with the commit
                self.connection.set_rollback(True)
        except _Duplicate:
            return True
        return False

    def confirm_replication(self) -> None:
        connection = self.connection
        table = cast(Table, self.insert.table)
        statement, key = touch_id(table, self.identity, connection.vendor)
        renewal, parameters = renew_id(table, self.identity, connection.vendor, cast(float, self.values["keep"]))

        with _translate_errors(connection):
            connection.ensure_connection()
            with watch_for_cancelled_wait(connection.connection) as was_cancelled:
                with transaction.atomic(using=connection.alias, durable=True):
                    # A later query could see a row that the update has missed, and this commit would not wait for it
                    is_stored = count_changed_rows(connection, statement, **key) > 0
                    execute(connection, renewal, **parameters)
                if was_cancelled():
                    raise EffectBusy(OUTAGE_PAUSE, str(UnreplicatedCommit()))

        if not is_stored:
            raise EffectBusy(OUTAGE_PAUSE, ID_DISAPPEARED)

    def is_id_reused(self) -> bool:
        with _translate_errors(self.connection):
            return execute(self.connection, select_other_fingerprint(self.insert.table), **self.values)

    def report_recovered_commit(self, error: Exception) -> None:
        logger.warning("message %s is applied, but no on_commit callback ran: %s", self.identity.message_id, error)

    @contextmanager
    def _atomic_with_id(self) -> Iterator[None]:
        """Run the block in a fenced transaction that has inserted the processed id. Raises _Duplicate or EffectBusy."""
        with _translate_errors(self.connection), ExitStack() as beginning:
            self.connection.ensure_connection()
            limit_orphaned_transactions(self.connection)
            self.was_wait_cancelled = beginning.enter_context(watch_for_cancelled_wait(self.connection.connection))
            beginning.enter_context(transaction.atomic(using=self.connection.alias, durable=True))

            # The insert comes first to take SQLite's write lock, for which a transaction that has read cannot wait.
            # It waits for another worker that handles the same message, and fails if that worker commits.
            if not self._insert_id():
                raise _Duplicate

            self.fence = beginning.enter_context(fenced(self.connection, self.identity, self._has_processed_id))
            begun = beginning.pop_all()

        with begun:
            yield

    def _insert_id(self) -> bool:
        with _lock_timeouts(self.connection, self.timeouts):
            try:
                execute(self.connection, self.insert, **self.values)
            except IntegrityError:  # only this statement has run, so no constraint of the user's raised it
                return False
        return True

    def _check_intact(self) -> None:
        # In these cases, `atomic()` would exit without an error and without a commit
        if self.connection.needs_rollback or self.connection.savepoint_ids or not self._has_processed_id():
            raise TransactionRequired(
                "the transaction cannot commit: the handler marked it for rollback, caught a database error, "
                f"or left an atomic() open. {ADVICE}"
            )
        self.fence.check_success()

    def _has_processed_id(self) -> bool:
        # Django does not know about errors that were caught around a raw cursor. MySQL and SQLite roll back after some
        # of them, and PostgreSQL rejects this query after any of them.
        try:
            return execute(self.connection, select_id(self.insert.table), **self.values)
        except Error as error:
            if _is_conflict(error) or isinstance(error, OperationalError | InterfaceError):
                raise
            return False

    def _note_commit(self) -> None:
        if self.is_handled and self.was_wait_cancelled():  # the callbacks must not act on what a failover can undo
            try:
                self.confirm_replication()
            except EffectBusy as error:
                logger.warning("no on_commit callback of message %s ran: %s", self.identity.message_id, error)
                raise

        self.is_committed = self.is_handled  # if the transaction has ended early, Django calls this immediately


def _lock_timeouts(connection: Any, timeouts: LockTimeouts) -> AbstractContextManager[None]:
    if connection.vendor != "mysql":
        return nullcontext()

    def close_later() -> None:
        connection.close_at = 0

    return mysql_lock_timeouts(timeouts, partial(execute_text, connection), close_later)


@contextmanager
def _translate_errors(connection: Any) -> Iterator[None]:
    """Translate errors from writing the processed id into EffectBusy, which uses up no attempt."""
    try:
        yield
    except DataError:  # the database would reject this id again
        raise
    except Error as error:
        discard_connection(connection)  # after a failover, it may lead to a read-only server
        reason = str(error).partition("\n")[0]
        raise EffectBusy(OUTAGE_PAUSE, f"the database takes no processed ids: {reason}") from error


def _is_conflict(error: Exception) -> bool:
    """Return whether a Django error is a conflict. Django keeps the DB-API error as the cause."""
    return error.__cause__ is not None and is_conflict(DBAPIError(None, None, error.__cause__))
