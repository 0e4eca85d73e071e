"""The transactional inbox (`effects="transaction"`): commits each effect together with its processed id (I1, I2).

The processed id is inserted first, in the handler's transaction. If a message is delivered twice, the second insert
violates the primary key, either at once or when the first transaction commits. Messages that the handler adds to the
outbox in its session are part of the same commit.

A processed id that is visible may still be missing on a synchronous standby. So a duplicate is reported only after
an update of its row has committed, which waits for the standby.
"""

from __future__ import annotations

import asyncio
import inspect
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from concurrent.futures import Future
from contextlib import nullcontext, suppress
from datetime import timedelta
from functools import partial
from typing import Any

import anyio
from sqlalchemy import Engine, Insert
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession
from sqlalchemy.orm import Session

from reliamq.database.native import NativeSource, run_blocking
from reliamq.database.sessions.factory import SessionFactory
from reliamq.database.sessions.isolation import IsolationSession
from reliamq.database.sessions.owned import OwnedSession
from reliamq.handlers.fingerprints import fingerprint_in
from reliamq.idempotency.blockers import report_blockers
from reliamq.idempotency.cleaning import TableCleaner
from reliamq.idempotency.commits import RecentCommits
from reliamq.idempotency.drivers import Transaction, TransactionDriver
from reliamq.idempotency.fingerprint_column import FingerprintColumn
from reliamq.idempotency.late_threads import LateThreads, run_and_report
from reliamq.idempotency.lock_waits import LockWait, LockWaits
from reliamq.idempotency.native_driver import NativeDriver, NativeInboxTransaction, is_native_batch
from reliamq.idempotency.reused_ids import IdReused, ReuseLog, reuse_record
from reliamq.idempotency.sqlalchemy_driver import IS_BATCH, SessionTransaction, SqlAlchemyDriver
from reliamq.idempotency.statements import Row, insert_id, insert_id_on_postgresql, row_of
from reliamq.idempotency.tables import placed, processed
from reliamq.idempotency.versions import MAX_ATTEMPTS, backoff_seconds, retry_if
from reliamq.runtime.threads import run_in_thread
from reliamq.settings import DEFAULT_TABLES, TableSettings
from reliamq.spi import ConfigurationError, EffectBusy, ProcessedId

__all__ = [
    "TransactionGuard",
    "add_native_drivers",
    "apply_natively",
    "apply_natively_in_thread",
    "limit_late_threads",
    "use_session_factories",
]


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
        self._waits = LockWaits(partial(report_blockers, engine, self._table), _is_batch)

        has_own_insert = type(self).marking is TransactionGuard.marking
        self._sqlalchemy = SqlAlchemyDriver(
            sync_engine, self._table, self._waits, keep=self._keep, build_insert=self.marking, is_direct=has_own_insert
        )
        self._driver: TransactionDriver = self._sqlalchemy  # for plain `def` handlers; a subclass may replace it
        self._native: dict[str, NativeDriver] = {}  # by the name of the connection class

        self._cleaner = None if engine is None else TableCleaner(engine, self._table, keep=self._keep)
        self.commits = None if engine is None else RecentCommits(engine, self._table, keep=self._keep)
        self._threads = anyio.CapacityLimiter(threads)
        self._late = LateThreads(wait)
        self._fingerprints = FingerprintColumn(self._table)
        self._reuse_log = ReuseLog()

    async def apply(self, identity: ProcessedId, effect: Callable[[Any], Awaitable[None]]) -> bool:
        """See `reliamq.spi.EffectGuard.apply`."""
        return await self._apply(self._transact_async, self._sqlalchemy.is_conflict, identity, effect)

    async def _apply(
        self,
        transact: Callable[[ProcessedId, Callable[[Any], Awaitable[None]]], Awaitable[bool]],
        is_conflict: Callable[[Exception], bool],
        identity: ProcessedId,
        effect: Callable[[Any], Awaitable[None]],
    ) -> bool:
        def attempt(identity: ProcessedId, effect: Callable[[Any], Awaitable[None]], wait: LockWait) -> Awaitable[bool]:
            # After a conflict with another transaction, the whole handler runs again immediately (I4)
            return retry_if(partial(wait.may_rerun, is_conflict), partial(wait.transact, transact, identity, effect))

        return await self._run(attempt, identity, effect, _no_effect_async)

    async def _run[T](
        self,
        attempt: Callable[[ProcessedId, T, LockWait], Awaitable[bool]],
        identity: ProcessedId,
        effect: T,
        no_effect: T,
    ) -> bool:
        """Make an attempt, and report a reused id. `no_effect` is an effect of the same kind that does nothing."""
        identity = self._fingerprints.storable(identity)

        try:
            applied = await self._waits.run(identity, partial(attempt, identity, effect))
        except IdReused:
            self._reuse_log.write(identity)
            await self._run(attempt, reuse_record(identity), no_effect, no_effect)
            return False
        except EffectBusy as error:
            if not self._fingerprints.note_failure(identity, error):
                raise
            applied = None

        if applied is None:  # outside `except`, so that the handler's errors are not chained to that one
            return await self._run(attempt, identity, effect, no_effect)
        if applied and self.commits is not None:
            self.commits.add(identity)
        return applied

    async def _transact_async(self, identity: ProcessedId, effect: Callable[[Any], Awaitable[None]]) -> bool:
        """Run the steps of `transact` in an `AsyncSession`, whose `run_sync` turns their blocking calls into awaits."""
        if self._engine is None:
            raise ConfigurationError("an async def handler needs an async engine")

        factory = self._sqlalchemy.factory(is_async=True)
        opening = (
            nullcontext(OwnedSession(self._engine, sync_session_class=IsolationSession, expire_on_commit=False))
            if factory is None
            else factory.for_handler(self._engine)
        )

        # Leaving the block without a commit rolls back, also on cancellation
        with (
            opening as session,
            SessionTransaction(self._sqlalchemy, session.sync_session, identity, factory) as transaction,
        ):
            async with session:
                if not await session.run_sync(lambda _: run_blocking(_begin(transaction, identity))):
                    return False

                try:
                    await effect(session)
                    await session.run_sync(lambda _: run_blocking(_commit(transaction)))
                except Exception as error:
                    await session.run_sync(lambda _, failure: transaction.check_failure(failure), error)
                    raise
                return True

    async def apply_in_thread(self, identity: ProcessedId, effect: Callable[[Any], None]) -> bool:
        """See `reliamq.spi.EffectGuard.apply_in_thread`."""
        return await self._apply_in_thread(self.transact, self.is_conflict, identity, effect)

    async def _apply_in_thread(
        self,
        transact: Callable[[ProcessedId, Callable[[Any], None]], bool],
        is_conflict: Callable[[Exception], bool],
        identity: ProcessedId,
        effect: Callable[[Any], None],
    ) -> bool:
        await self._late.wait_for(identity)
        return await self._run(partial(self._run_thread, transact, is_conflict), identity, effect, lambda _: None)

    async def _run_thread(
        self,
        transact: Callable[[ProcessedId, Callable[[Any], None]], bool],
        is_conflict: Callable[[Exception], bool],
        identity: ProcessedId,
        effect: Callable[[Any], None],
        wait: LockWait,
    ) -> bool:
        ended: Future[bool] = Future()
        applied = False
        in_handler = False

        def handle(session: Any) -> None:
            nonlocal in_handler
            in_handler = True
            try:
                effect(session)
            finally:
                in_handler = False

        def run(_: None) -> None:
            nonlocal applied
            applied = _retry_in_thread(
                partial(wait.may_rerun, is_conflict), partial(wait.transact, transact, identity, handle)
            )

        try:
            await run_in_thread(run_and_report, run, None, ended, limiter=self._threads)
        except asyncio.CancelledError:
            # A thread that has not started never will. One that has started may still commit, so the next attempt
            # waits for it, and then finds the message processed.
            if not ended.cancel():
                # A batch that hangs is not the fault of its first message
                forget = self._late.add(identity, is_in_handler=lambda: in_handler and not _is_batch(wait.resource))
                _call_when_done(ended, forget)
            raise

        return applied

    def is_conflict(self, error: Exception) -> bool:
        """Return whether `transact` failed only because of a concurrent transaction, and is retried (I4)."""
        return self._driver.is_conflict(error)

    def transact(self, identity: ProcessedId, effect: Callable[[Any], None]) -> bool:
        """Commit the effect with its processed id in the current thread. Return False if the id already exists."""
        with self._driver.open(identity) as transaction:
            if not run_blocking(_begin(transaction, identity)):
                return False

            try:
                effect(transaction.resource)
                run_blocking(_commit(transaction))
            except Exception as error:
                transaction.check_failure(error)
                raise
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

        timeouts = self._waits.timeouts()
        if self._idle is None:
            return insert_id_on_postgresql(self._table, timeouts, limits_idle_time=False), row
        return insert_id_on_postgresql(self._table, timeouts, limits_idle_time=True), {**row, "idle": self._idle}

    def mark_too(self, session: Session, identities: Sequence[ProcessedId]) -> None:
        """Insert the processed ids of the other messages of a batch.

        Raises:
            IntegrityError: One of them already exists.
        """
        self._sqlalchemy.add_to_batch(session, identities)

    def end_call(self, session: Session) -> None:
        """Flush and empty the session after one call of a batch, as a commit of its own would."""
        self._sqlalchemy.end_call(session)

    async def clean(self, *, limit: int) -> int:
        """Delete up to `limit` expired processed ids, oldest first, and return how many (I5)."""
        return 0 if self._cleaner is None else await self._cleaner.clean(limit)


def limit_late_threads(guard: TransactionGuard, timeout: timedelta) -> None:
    """Keep a thread from waiting for a lock longer than the handlers' `timeout`. Only PostgreSQL would wait forever."""
    if guard._engine is not None and guard._engine.dialect.name == "postgresql":
        guard._waits.limit_late_threads(timeout)


def use_session_factories(guard: TransactionGuard, factories: Mapping[bool, SessionFactory]) -> None:
    """Make a guard create its sessions with the application's sessionmakers."""
    guard._sqlalchemy.factories = factories


def add_native_drivers(guard: TransactionGuard, sources: Mapping[str, NativeSource]) -> TransactionGuard:
    """Let a guard run handlers that take native connections, and return it. The keys name the connection classes."""
    for name, source in sources.items():
        guard._native[name] = NativeDriver(source, guard._table, guard._waits, keep=guard._keep, idle=guard._idle)
    return guard


async def apply_natively(
    guard: TransactionGuard, connection_class: str, identity: ProcessedId, effect: Callable[[Any], Awaitable[None]]
) -> bool:
    """Do what `TransactionGuard.apply` does, but pass a native connection to the effect."""
    driver = guard._native[connection_class]
    return await guard._apply(partial(_transact, driver), driver.is_conflict, identity, effect)


async def apply_natively_in_thread(
    guard: TransactionGuard, connection_class: str, identity: ProcessedId, effect: Callable[[Any], None]
) -> bool:
    """Do what `TransactionGuard.apply_in_thread` does, but pass a native connection to the effect."""
    driver = guard._native[connection_class]
    return await guard._apply_in_thread(partial(_transact_blocking, driver), driver.is_conflict, identity, effect)


async def _transact(driver: NativeDriver, identity: ProcessedId, effect: Callable[[Any], Awaitable[None]]) -> bool:
    async with driver.open(identity) as transaction:
        if not await _begin(transaction, identity):
            return False

        await effect(transaction.lend())
        await _commit(transaction)
        return True


def _transact_blocking(driver: NativeDriver, identity: ProcessedId, effect: Callable[[Any], None]) -> bool:
    async def call(resource: Any) -> None:
        effect(resource)

    return run_blocking(_transact(driver, identity, call))


def _retry_in_thread(is_conflict: Callable[[Exception], bool], transaction: Callable[[], bool]) -> bool:
    for attempt in range(1, MAX_ATTEMPTS):
        try:
            return transaction()
        except Exception as error:
            if not is_conflict(error):
                raise
        time.sleep(backoff_seconds(attempt))
    return transaction()


async def _no_effect_async(_: object) -> None:
    return


def _is_batch(resource: object) -> bool:
    return IS_BATCH in resource.info if isinstance(resource, Session | AsyncSession) else is_native_batch(resource)


async def _step[T](result: Awaitable[T] | T) -> T:
    """Return the result of a step of either kind of transaction."""
    return await result if inspect.isawaitable(result) else result


async def _begin(transaction: Transaction | NativeInboxTransaction, identity: ProcessedId) -> bool:
    """Begin the transaction, or return False if the message is a duplicate whose effect is durable. Raises IdReused."""
    if await _step(transaction.begin()):
        return True

    await _step(transaction.confirm_replication())
    if fingerprint_in(identity) is not None and await _step(transaction.is_id_reused()):
        raise IdReused
    return False


async def _commit(transaction: Transaction | NativeInboxTransaction) -> None:
    """Commit. If the connection is lost meanwhile, ask the database whether the commit succeeded."""
    try:
        await _step(transaction.commit())
    except Exception as error:
        if not transaction.is_commit_unknown(error) or not await _step(transaction.find_commit()):
            raise

        await _step(transaction.confirm_replication())
        if isinstance(transaction, Transaction):
            transaction.report_recovered_commit(error)


def _call_when_done(ended: Future[bool], function: Callable[[], None]) -> None:
    """Call `function` in the event loop once a thread has set `ended`."""
    loop = asyncio.get_running_loop()

    def call(_: object) -> None:
        with suppress(RuntimeError):  # the loop is closed
            loop.call_soon_threadsafe(function)

    ended.add_done_callback(call)
