"""Guards `effects="transaction"` in Django: the handler runs in `transaction.atomic()`, with its processed id (I1).

Threads, time limits and the removal of old ids are those of `reliamq.idempotency.TransactionGuard`, and so is
the row of a processed id.  Only the transaction is Django's.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import ExitStack, asynccontextmanager, contextmanager
from dataclasses import dataclass, field
from datetime import timedelta
from functools import cache, partial
from typing import Any, cast

import anyio
from django.db import DataError, Error, IntegrityError, InterfaceError, OperationalError, connections, transaction
from sqlalchemy import Insert, Select, Table, bindparam, select
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.app.guards import CLEAN_EVERY, FOR_THREADS, LONGEST_IDLE
from reliamq.database import open_engine
from reliamq.database.replication import UnreplicatedCommit, watch_for_cancelled_wait
from reliamq.django.connections import follow_primary, fresh_connections, give_up, limit_orphaned_transactions
from reliamq.django.fence import ADVICE, ENDED, fenced
from reliamq.django.statements import count_changed_rows, execute
from reliamq.idempotency import TransactionGuard, is_conflict, run_cleaning
from reliamq.idempotency.inbox import ROLLED_BACK, touching
from reliamq.idempotency.late_threads import OUTAGE_PAUSE
from reliamq.settings import Settings
from reliamq.spi import ConfigurationError, EffectBusy, ProcessedId, TransactionRequired
from reliamq.stores.leases import database_of
from reliamq.telemetry import otel

__all__ = ["AtomicGuard", "open_guard"]

logger = logging.getLogger("reliamq.django")


@asynccontextmanager
async def open_guard(settings: Settings, alias: str, longest: timedelta) -> AsyncIterator[AtomicGuard]:
    """Open the guard, and remove old processed ids meanwhile (I5).  longest: the longest timeout of its handlers."""
    if not connections[alias].settings_dict["AUTOCOMMIT"]:
        raise ConfigurationError(f"DATABASES['{alias}'] has AUTOCOMMIT off, so no effect would commit; turn it on")
    follow_primary(connections[alias])
    url = database_of(settings, 'effects="transaction"')
    async with open_engine(url) as engine, anyio.create_task_group() as tasks:
        guard = AtomicGuard(engine, alias, settings, longest)
        with otel.quiet():
            tasks.start_soon(partial(run_cleaning, [guard], every=CLEAN_EVERY, stop=anyio.Event()))
        yield guard
        tasks.cancel_scope.cancel()


class AtomicGuard(TransactionGuard):
    """Runs plain functions in Django's transactions on the database `alias`.  engine: removes old ids there."""

    def __init__(self, engine: AsyncEngine, alias: str, settings: Settings, longest: timedelta) -> None:
        super().__init__(
            engine,
            keep=settings.worker.processed_window,
            threads=1 if engine.dialect.name == "sqlite" else settings.database_pool_size,  # each has a connection
            wait=settings.worker.lease,
            idle=min(longest, LONGEST_IDLE) + FOR_THREADS,
            tables=settings.tables,
        )
        self._alias = alias

    def is_conflict(self, error: Exception) -> bool:
        """Return whether an error is one of Django, and means that another transaction was faster (I4)."""
        return isinstance(error, Error) and _is_conflict(error)

    def transact(self, identity: ProcessedId, effect: Callable[[Any], None]) -> bool:
        """Commit the effect with its processed id in `atomic()`, or return False if the id was there before."""
        connection = connections[self._alias]
        with fresh_connections():
            return _Transaction(connection, identity, *self.marking(identity, connection.vendor)).run(effect)


class _ProcessedBefore(Exception):
    """The processed id is there already."""


@dataclass(slots=True)
class _Transaction:
    """Runs one transaction of a handler.  marking: inserts the processed id.  values: its parameters."""

    connection: Any
    identity: ProcessedId
    marking: Insert
    values: Mapping[str, object]
    is_handled: bool = False
    is_committed: bool = False
    was_wait_cancelled: Callable[[], bool] = field(default=lambda: False)

    def run(self, effect: Callable[[None], None]) -> bool:
        """Commit the effect with its processed id and return True, or return False if the id was there before."""
        try:
            with self._marked():
                self._handle(effect)
            self._check_committed()
        except _ProcessedBefore:
            self._confirm_replication()
            return False
        except Exception as error:
            if self.is_committed:  # another attempt would find the id, and would not run the callbacks either
                logger.exception("message %s is applied, but an on_commit callback failed", self.values["message_id"])
            elif not self._has_committed_despite(error):
                raise
        return True

    @contextmanager
    def _marked(self) -> Iterator[None]:
        """Run the block in a transaction that has inserted the processed id.  Raises _ProcessedBefore, EffectBusy."""
        with _outages_count_no_attempt(self.connection), ExitStack() as beginning:
            self.connection.ensure_connection()
            limit_orphaned_transactions(self.connection)
            self.was_wait_cancelled = beginning.enter_context(watch_for_cancelled_wait(self.connection.connection))
            beginning.enter_context(transaction.atomic(using=self.connection.alias, durable=True))
            beginning.enter_context(fenced(self.connection))
            # As the first statement it takes SQLite's write lock, for which a transaction that has read cannot wait.
            # It waits for another worker that handles the same message, and fails if that worker commits
            execute(self.connection, self.marking, **self.values)
            begun = beginning.pop_all()
        with begun:
            yield

    def _handle(self, effect: Callable[[None], None]) -> None:
        self.connection.on_commit(self._note_commit)  # before the callbacks of the handler
        effect(None)
        # In these cases `atomic()` would end without an error, and without a commit
        if self.connection.needs_rollback or self.connection.savepoint_ids or not self._is_still_marked():
            raise TransactionRequired(
                "the transaction cannot commit: the handler marked it for rollback, caught an error of the database, "
                f"or left an atomic() open. {ADVICE}"
            )
        self.is_handled = True

    def _note_commit(self) -> None:
        if self.is_handled and self.was_wait_cancelled():  # the callbacks must not act on what a failover can undo
            try:
                self._confirm_replication()
            except EffectBusy as error:
                logger.warning("no on_commit callback of message %s ran: %s", self.identity.message_id, error)
                raise
        self.is_committed = self.is_handled  # if the transaction has ended too early, Django calls this at once

    def _confirm_replication(self) -> None:
        """Wait until a synchronous standby, if there is one, has the processed id that is visible on the primary.

        Raises:
            EffectBusy: That could not be confirmed, or the processed id is gone, for example after a failover.
        """
        connection = self.connection
        if connection.vendor == "sqlite":
            return

        statement, key = touching(cast(Table, self.marking.table), self.identity, connection.vendor)
        with _outages_count_no_attempt(connection):
            connection.ensure_connection()
            with watch_for_cancelled_wait(connection.connection) as was_cancelled:
                with transaction.atomic(using=connection.alias, durable=True):
                    # A later query could see a row that the update has missed, and this commit would not wait for it
                    is_stored = count_changed_rows(connection, statement, **key) > 0
                if was_cancelled():
                    raise EffectBusy(OUTAGE_PAUSE, str(UnreplicatedCommit()))

        if not is_stored:
            raise EffectBusy(OUTAGE_PAUSE, ROLLED_BACK)

    def _check_committed(self) -> None:
        if not self.is_committed:
            raise TransactionRequired(ENDED)

    def _is_still_marked(self) -> bool:
        # Django does not know of errors that were caught around a cursor.  After some of them MySQL and SQLite have
        # rolled back, and after any of them PostgreSQL refuses this query
        try:
            return execute(self.connection, _finding(self.marking.table), **self.values)
        except Error as error:
            if _is_conflict(error) or isinstance(error, OperationalError | InterfaceError):
                raise
            return False

    def _has_committed_despite(self, error: Exception) -> bool:
        """If the connection was lost in the commit, ask the database how that ended.  Raises EffectBusy."""
        if not self.is_handled or not isinstance(error, OperationalError | InterfaceError) or _is_conflict(error):
            return False
        give_up(self.connection)
        try:
            with self._marked():  # it waits if the database is still busy with the commit
                self.connection.set_rollback(True)
        except _ProcessedBefore:
            self._confirm_replication()
            logger.warning("message %s is applied, but no on_commit callback ran: %s", self.values["message_id"], error)
            return True
        return False


@contextmanager
def _outages_count_no_attempt(connection: Any) -> Iterator[None]:
    """Turn the errors of beginning a transaction and inserting the processed id into _ProcessedBefore or EffectBusy."""
    try:
        yield
    except IntegrityError:  # it comes from this one statement, and so from no constraint of the user's
        raise _ProcessedBefore from None
    except DataError:  # the database would refuse this id again
        raise
    except Error as error:
        give_up(connection)  # after a failover it may lead to a server that takes no writes
        said = str(error).partition("\n")[0]
        raise EffectBusy(OUTAGE_PAUSE, f"the database takes no processed ids: {said}") from error


def _is_conflict(error: Exception) -> bool:
    """Return whether an error of Django means that another transaction was faster.  The driver's error is its cause."""
    return error.__cause__ is not None and is_conflict(DBAPIError(None, None, error.__cause__))


@cache
def _finding(table: Table) -> Select[Any]:
    """Return the query for one processed id."""
    return select(table.c.message_id).where(*(column == bindparam(column.name) for column in table.primary_key))
