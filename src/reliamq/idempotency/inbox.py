"""The transactional inbox (`effects="transaction"`): commits each effect together with its processed id (I1, I2).

The processed id is inserted first, in the handler's transaction. If a message is delivered twice, the second insert
violates the primary key, either at once or when the first transaction commits. Messages that the handler adds to the
outbox in its session are part of the same commit.

A processed id that is visible may still be missing on a synchronous standby. So a duplicate is reported only after
an update of its row has committed, which waits for the standby.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Container, Sequence
from concurrent.futures import Future
from contextlib import suppress
from datetime import timedelta
from typing import Any

import anyio
import anyio.to_thread
from sqlalchemy import Engine, Insert
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession
from sqlalchemy.orm import Session

from reliamq.idempotency.cleaning import TableCleaner
from reliamq.idempotency.commits import RecentCommits
from reliamq.idempotency.drivers import Transaction, TransactionDriver
from reliamq.idempotency.late_threads import LateThreads, run_and_report
from reliamq.idempotency.sqlalchemy_driver import IS_BATCH, SessionTransaction, SqlAlchemyDriver
from reliamq.idempotency.statements import Row, insert_id, insert_id_on_postgresql, row_of
from reliamq.idempotency.tables import placed, processed
from reliamq.idempotency.versions import MAX_ATTEMPTS, backoff_seconds, retry_on_conflict
from reliamq.settings import DEFAULT_TABLES, TableSettings
from reliamq.spi import ConfigurationError, ProcessedId

__all__ = ["TransactionGuard"]


class TransactionGuard:
    """Commits a handler's effect together with the processed id, so that no message is applied twice.

    To use another library's transactions, a subclass overrides `transact` and `is_conflict`, and calls `marking`.

    Args:
        engine: The engine for `async def` handlers.
        sync_engine: The engine for plain `def` handlers.
        keep: How long processed ids are kept (I5).
        threads: How many plain `def` handlers run at once.
        wait: How long an attempt waits, up to 60 s, while an earlier attempt at the same message still runs in a
            thread.
        idle: PostgreSQL ends a handler's transaction after this time without a statement, because its machine may be
            gone while other workers wait for the message. It must exceed every handler's timeout. None disables it.
        tables: The prefix and schema of the table of processed ids.
    """

    def __init__(
        self,
        engine: AsyncEngine | None,
        sync_engine: Engine | None = None,
        *,
        keep: timedelta = timedelta(days=14),
        threads: int = 64,
        wait: timedelta = timedelta(seconds=60),
        idle: timedelta | None = None,
        tables: TableSettings = DEFAULT_TABLES,
    ) -> None:
        self._engine = engine
        self._keep = keep.total_seconds()
        self._idle = None if idle is None else f"{int(idle.total_seconds())}s"
        self._table = placed(processed, tables)

        self._sqlalchemy = SqlAlchemyDriver(sync_engine, self._table, keep=self._keep, build_insert=self.marking)
        self._driver: TransactionDriver = self._sqlalchemy  # for plain `def` handlers; a subclass may replace it

        self._cleaner = None if engine is None else TableCleaner(engine, self._table, keep=self._keep)
        self.commits = None if engine is None else RecentCommits(engine, self._table, keep=self._keep)
        self._threads = anyio.CapacityLimiter(threads)
        self._late = LateThreads(wait)

    async def apply(self, identity: ProcessedId, effect: Callable[[Any], Awaitable[None]]) -> bool:
        """See `reliamq.spi.EffectGuard.apply`."""
        # After a conflict with another transaction, the whole handler runs again immediately (I4)
        applied = await retry_on_conflict(lambda: self._transact_async(identity, effect))
        if applied and self.commits is not None:
            self.commits.add(identity)
        return applied

    async def _transact_async(self, identity: ProcessedId, effect: Callable[[Any], Awaitable[None]]) -> bool:
        """Run the steps of `transact` in an `AsyncSession`, whose `run_sync` turns their blocking calls into awaits."""
        if self._engine is None:
            raise ConfigurationError("an async def handler needs an async engine")

        # Leaving the block without a commit rolls back, also on cancellation
        async with AsyncSession(self._engine, expire_on_commit=False) as session:
            transaction = SessionTransaction(self._sqlalchemy, session.sync_session, identity)
            if not await session.run_sync(lambda _: _begin(transaction)):
                return False

            await effect(session)
            await session.run_sync(lambda _: _commit(transaction))
            return True

    async def apply_in_thread(self, identity: ProcessedId, effect: Callable[[Any], None]) -> bool:
        """See `reliamq.spi.EffectGuard.apply_in_thread`."""
        await self._late.wait_for(identity)

        ended: Future[bool] = Future()
        applied = False
        in_handler = False
        info: Container[str] = ()

        def handle(session: Session) -> None:
            nonlocal in_handler, info
            info = getattr(session, "info", ())  # other drivers may have no session
            in_handler = True
            try:
                effect(session)
            finally:
                in_handler = False

        def run(_: None) -> None:
            nonlocal applied
            applied = self._transact_with_retries(identity, handle)

        try:
            await anyio.to_thread.run_sync(
                run_and_report, run, None, ended, abandon_on_cancel=True, limiter=self._threads
            )
        except asyncio.CancelledError:
            # A thread that has not started never will. One that has started may still commit, so the next attempt
            # waits for it, and then finds the message processed.
            if not ended.cancel():
                # A batch that hangs is not the fault of its first message
                forget = self._late.add(identity, is_in_handler=lambda: in_handler and IS_BATCH not in info)
                _call_when_done(ended, forget)
            raise

        if applied and self.commits is not None:
            self.commits.add(identity)
        return applied

    def _transact_with_retries(self, identity: ProcessedId, effect: Callable[[Any], None]) -> bool:
        for attempt in range(1, MAX_ATTEMPTS):
            try:
                return self.transact(identity, effect)
            except Exception as error:
                if not self.is_conflict(error):
                    raise
            time.sleep(backoff_seconds(attempt))
        return self.transact(identity, effect)

    def is_conflict(self, error: Exception) -> bool:
        """Return whether `transact` failed only because of a concurrent transaction, and is retried (I4)."""
        return self._driver.is_conflict(error)

    def transact(self, identity: ProcessedId, effect: Callable[[Any], None]) -> bool:
        """Commit the effect with its processed id in the current thread. Return False if the id already exists."""
        with self._driver.open(identity) as transaction:
            if not _begin(transaction):
                return False

            effect(transaction.resource)
            _commit(transaction)
            return True

    def marking(self, identity: ProcessedId, dialect: str) -> tuple[Insert, Row]:
        """Return the statement that inserts a processed id, and its parameters.

        Args:
            identity: The processed id.
            dialect: SQLAlchemy's name for the database.
        """
        row = row_of(identity, self._keep)
        if dialect != "postgresql":
            return insert_id(self._table), row
        if self._idle is None:
            return insert_id_on_postgresql(self._table, limits_idle_time=False), row
        return insert_id_on_postgresql(self._table, limits_idle_time=True), {**row, "idle": self._idle}

    def mark_too(self, session: Session, identities: Sequence[ProcessedId]) -> None:
        """Insert the processed ids of the other messages of a batch.

        Raises:
            IntegrityError: One of them already exists.
        """
        self._sqlalchemy.add_to_batch(session, identities)

    def end_call(self, session: Session) -> None:
        """Flush and empty the session after one call of a batch, as a commit of its own would."""
        session.flush()
        session.expunge_all()

    async def clean(self, *, limit: int) -> int:
        """Delete up to `limit` expired processed ids, oldest first, and return how many (I5)."""
        return 0 if self._cleaner is None else await self._cleaner.clean(limit)


def _begin(transaction: Transaction) -> bool:
    """Begin the transaction, or return False if the message is a duplicate whose effect is durable."""
    if transaction.begin():
        return True

    transaction.confirm_replication()
    return False


def _commit(transaction: Transaction) -> None:
    """Commit. If the connection is lost meanwhile, ask the database whether the commit succeeded."""
    try:
        transaction.commit()
    except Exception as error:
        if not transaction.is_commit_unknown(error) or not transaction.find_commit():
            raise

        transaction.confirm_replication()
        transaction.report_recovered_commit(error)


def _call_when_done(ended: Future[bool], function: Callable[[], None]) -> None:
    """Call `function` in the event loop once a thread has set `ended`."""
    loop = asyncio.get_running_loop()

    def call(_: object) -> None:
        with suppress(RuntimeError):  # the loop is closed
            loop.call_soon_threadsafe(function)

    ended.add_done_callback(call)
