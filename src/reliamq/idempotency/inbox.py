"""Guards effects in the user's database (`effects="transaction"`): commits each with its processed id (I1, I2).

The processed id is inserted first, in the transaction of the handler.  If a message is delivered twice, the second
insert violates the unique constraint, at once or when the first transaction commits.  Messages that the handler adds to
the outbox in its session are part of the same commit.

A processed id that is visible may still be missing on a synchronous standby.  So a duplicate is reported only after
an update of its row has committed, which waits for the standby.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Container, Sequence
from concurrent.futures import Future
from contextlib import suppress
from datetime import timedelta
from functools import cache
from typing import Any, TypeAlias

import anyio
import anyio.to_thread
from sqlalchemy import (
    Connection,
    Double,
    Engine,
    Insert,
    Integer,
    String,
    Table,
    Update,
    bindparam,
    event,
    func,
    insert,
    select,
    text,
    update,
)
from sqlalchemy.exc import DBAPIError, IntegrityError, TimeoutError as PoolTimeout
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession
from sqlalchemy.orm import Session

from reliamq.database import MYSQL, is_about_values, now_seconds
from reliamq.database.faults import IN_TRANSACTION, known_status
from reliamq.database.replication import SHOW_WARNINGS, UnreplicatedCommit, replicated_commit, touched
from reliamq.idempotency.cleaning import Marks
from reliamq.idempotency.commits import RecentCommits
from reliamq.idempotency.fence import ends_transaction
from reliamq.idempotency.late_threads import OUTAGE_PAUSE, LateThreads, run_noting_its_end
from reliamq.idempotency.tables import key_of, placed, processed
from reliamq.idempotency.versions import ATTEMPTS, is_conflict, pause_seconds, retry_on_conflict
from reliamq.settings import DEFAULT_TABLES, TableSettings
from reliamq.spi import ConfigurationError, EffectBusy, ProcessedId, TransactionRequired

__all__ = ["TransactionGuard"]

Mark: TypeAlias = dict[str, str | float]
IS_BATCH = "reliamq_is_batch"  # a key in `Session.info`
ROLLED_BACK = "the processed id has disappeared, probably in a failover of the database, so the handler runs again"


class TransactionGuard:
    """Commits the effect of a handler together with the processed id, so that a message is not applied twice.

    engine: for `async def` handlers.  sync_engine: for plain `def` handlers, of which `threads` run at once.
    keep: how long processed ids are kept (I5).
    wait: how long an attempt waits, up to 60 s, if an earlier attempt at the same message still runs in a thread.
    idle: after this time without a statement PostgreSQL ends a handler's transaction, because its machine may be gone,
        and other workers wait for the message.  It must be longer than any handler may take.  None: it never does.
    tables: the prefix and the schema of the table of processed ids.

    A subclass for the transactions of a framework overrides `transact` and `is_conflict`, and uses `marking`.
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
        self._engine, self._sync_engine = engine, sync_engine
        self._keep, self._idle = keep.total_seconds(), None if idle is None else f"{int(idle.total_seconds())}s"
        self._table = placed(processed, tables)
        self._marks = None if engine is None else Marks(engine, self._table, keep=self._keep)
        self.commits = None if engine is None else RecentCommits(engine, self._table, keep=self._keep)
        self._threads, self._late = anyio.CapacityLimiter(threads), LateThreads(wait)

    async def apply(self, identity: ProcessedId, effect: Callable[[Any], Awaitable[None]]) -> bool:
        """See `reliamq.spi.EffectGuard.apply`."""
        # After a conflict with another transaction, the whole handler runs again at once (I4)
        applied = await retry_on_conflict(lambda: self._once(identity, effect))
        if applied and self.commits is not None:
            self.commits.add(identity)
        return applied

    async def _once(self, identity: ProcessedId, effect: Callable[[Any], Awaitable[None]]) -> bool:
        if self._engine is None:
            raise ConfigurationError("an async def handler needs an async engine")
        async with AsyncSession(self._engine, expire_on_commit=False) as session:
            # Without a commit the end of the block rolls back, on a cancellation too
            fence = await session.run_sync(self._begin, identity)
            if fence is None:
                return False
            await effect(session)
            await session.run_sync(_commit, fence, self._mark(identity))
            return True

    async def apply_in_thread(self, identity: ProcessedId, effect: Callable[[Any], None]) -> bool:
        """See `reliamq.spi.EffectGuard.apply_in_thread`."""
        await self._late.wait_for(identity)
        ended: Future[bool] = Future()
        applied = in_handler = False
        info: Container[str] = ()

        def handle(session: Session) -> None:
            nonlocal in_handler, info
            in_handler, info = True, getattr(session, "info", ())  # a subclass may have no session
            try:
                effect(session)
            finally:
                in_handler = False

        def run(_: None) -> None:
            nonlocal applied
            applied = self._apply_plainly(identity, handle)

        try:
            await anyio.to_thread.run_sync(
                run_noting_its_end, run, None, ended, abandon_on_cancel=True, limiter=self._threads
            )
        except asyncio.CancelledError:
            # A thread that has not begun never will.  Another one runs on and may still commit, so the next attempt
            # waits for it, and then finds the message processed
            if not ended.cancel():
                # A batch that hangs is not the fault of its first message
                forget = self._late.add(identity, is_in_handler=lambda: in_handler and IS_BATCH not in info)
                _call_at_its_end(ended, forget)
            raise

        if applied and self.commits is not None:
            self.commits.add(identity)
        return applied

    def _apply_plainly(self, identity: ProcessedId, effect: Callable[[Any], None]) -> bool:
        for attempt in range(1, ATTEMPTS):
            try:
                return self.transact(identity, effect)
            except Exception as error:
                if not self.is_conflict(error):
                    raise
            time.sleep(pause_seconds(attempt))
        return self.transact(identity, effect)

    def is_conflict(self, error: Exception) -> bool:
        """Return whether `transact` failed only because another transaction was faster, and runs again (I4)."""
        return is_conflict(error)

    def transact(self, identity: ProcessedId, effect: Callable[[Any], None]) -> bool:
        """Commit the effect with its processed id in this thread, or return False if the id was there before."""
        if self._sync_engine is None:
            raise ConfigurationError("a plain def handler needs a synchronous engine")
        with Session(self._sync_engine, expire_on_commit=False) as session:
            fence = self._begin(session, identity)
            if fence is None:
                return False
            effect(session)
            _commit(session, fence, self._mark(identity))
            return True

    def _begin(self, session: Session, identity: ProcessedId) -> _CommitFence | None:
        """Begin the transaction and insert the processed id, or return None if the message was processed before."""
        dialect = _connect(session).dialect.name
        try:
            session.execute(*self.marking(identity, dialect))
        except IntegrityError:  # it comes from this one statement, and so from no constraint of the user's
            _confirm_replication(session, self._table, identity)
            return None
        except DBAPIError as error:
            if not _is_outage(error):
                raise
            said = str(error.orig).partition("\n")[0]
            raise EffectBusy(OUTAGE_PAUSE, f"the database takes no processed ids: {said}") from error
        return _CommitFence(session, self._table, identity)

    def marking(self, identity: ProcessedId, dialect: str) -> tuple[Insert, Mark]:
        """Return the statement that inserts a processed id, and its parameters.  dialect: SQLAlchemy's name."""
        if dialect != "postgresql":
            return _marking(self._table), self._mark(identity)
        if self._idle is None:
            return _marking_on_postgresql(self._table, limits_idle_time=False), self._mark(identity)
        return _marking_on_postgresql(self._table, limits_idle_time=True), {**self._mark(identity), "idle": self._idle}

    def mark_too(self, session: Session, identities: Sequence[ProcessedId]) -> None:
        """Insert the processed ids of the other messages of a batch.  Raises IntegrityError if one is there already."""
        if identities:
            session.info[IS_BATCH] = True
            session.execute(_marking(self._table), [self._mark(identity) for identity in identities])

    def end_call(self, session: Session) -> None:
        """Write what one call of a batch has left in the session, and forget its objects, as its own commit would."""
        session.flush()
        session.expunge_all()

    def _mark(self, identity: ProcessedId) -> Mark:
        return {**key_of(identity), "keep": self._keep}

    async def clean(self, *, limit: int) -> int:
        """Remove up to `limit` expired processed ids, oldest first, and return how many (I5)."""
        return 0 if self._marks is None else await self._marks.clean(limit)


@cache  # making the statement for each message would cost more than the database's work
def _marking(table: Table) -> Insert:
    """Return the statement that inserts a processed id."""
    return insert(table).values(expires_at=now_seconds() + bindparam("keep", type_=Double()))


@cache
def _marking_on_postgresql(table: Table, *, limits_idle_time: bool) -> Insert:
    """Return a statement that inserts a processed id, and changes settings of its transaction without a round trip."""
    expires_at = now_seconds() + bindparam("keep", type_=Double()) + SHOW_WARNINGS
    if limits_idle_time:  # so that the transaction of a machine that vanished ends
        limit = func.set_config("idle_in_transaction_session_timeout", bindparam("idle", type_=String()), True)
        expires_at += 0 * func.length(limit, type_=Integer())
    return insert(table).values(expires_at=expires_at)


def touching(table: Table, identity: ProcessedId, dialect: str) -> tuple[Update, dict[str, str]]:
    """Return a statement that rewrites a processed id, so that its commit waits for a standby, and its parameters."""
    return _touching(table, dialect), {f"the_{column}": value for column, value in key_of(identity).items()}


@cache
def _touching(table: Table, dialect: str) -> Update:
    expires_at = touched(table.c.expires_at)
    if dialect == "postgresql":
        expires_at += SHOW_WARNINGS
    key = [column == bindparam(f"the_{column.name}") for column in table.primary_key]
    return update(table).where(*key).values(expires_at=expires_at)


def _call_at_its_end(ended: Future[bool], function: Callable[[], None]) -> None:
    """Call `function` in the event loop when a thread has set `ended`."""
    loop = asyncio.get_running_loop()

    def call(_: object) -> None:
        with suppress(RuntimeError):  # closed
            loop.call_soon_threadsafe(function)

    ended.add_done_callback(call)


def _connect(session: Session) -> Connection:
    """Begin the transaction of a session.  Raises EffectBusy if the database cannot be reached."""
    try:
        return session.connection()
    except (DBAPIError, PoolTimeout, OSError) as error:
        if not _is_outage(error):
            raise
        # This counts no attempt.  Otherwise an outage of ten minutes would make a dead letter of every message
        why = f"the database cannot be reached ({type(error).__name__})"
        if isinstance(error, PoolTimeout):
            why = "all connections to the database are in use, or still being made; do handlers take long, or hang?"
        raise EffectBusy(OUTAGE_PAUSE, why) from error


def _is_outage(error: Exception) -> bool:
    """Return whether an error means that the database itself failed, and not just one transaction or value."""
    return not is_conflict(error) and not is_about_values(error)


class _CommitFence:
    """Keeps a handler from ending its transaction, which reliamq commits together with the processed id."""

    def __init__(self, session: Session, table: Table, identity: ProcessedId) -> None:
        self._transaction = session.get_transaction()
        self.table = table
        self.identity = identity
        self._lifted = False
        connection = session.connection()
        event.listen(session, "before_commit", self._check_session)
        event.listen(connection, "commit", self._check_connection)
        event.listen(connection, "before_cursor_execute", self._check_statement)

    def _check_session(self, session: Session) -> None:
        if not session.in_nested_transaction():  # savepoints are allowed
            self._refuse()

    def _check_connection(self, connection: Connection) -> None:
        if not self._lifted:
            connection.invalidate()  # SQLAlchemy believes that the transaction has ended; so the database rolls it back
        self._refuse()

    def _check_statement(self, connection: Connection, _cursor: object, statement: str, *_: object) -> None:
        if ends_transaction(statement, connection.dialect.name):
            self._refuse()

    def _refuse(self) -> None:
        if not self._lifted:
            raise TransactionRequired(
                "a handler must not end its session's transaction: reliamq commits it together with the processed id. "
                "Raise an exception to roll back; use session.begin_nested() for a part that may fail by itself"
            )

    def lift(self, session: Session) -> None:
        """Allow the commit, after the handler has ended.  Raises TransactionRequired if its transaction is gone."""
        self._lifted = True
        is_same = session.get_transaction() is self._transaction
        if not is_same or not _is_open(session.connection(), self.table, self.identity):
            raise TransactionRequired(
                "the transaction is gone, and the processed id with it: the handler rolled it back, or caught an error "
                "after which the database gave it up. Raise an exception to roll back; use session.begin_nested() "
                "around a statement that may fail"
            )


def _commit(session: Session, fence: _CommitFence, mark: Mark) -> None:
    """Commit the effect and the processed id.  mark: the row of this id."""
    fence.lift(session)
    try:
        _commit_replicated(session)
    except DBAPIError as error:
        # One id says nothing about a batch, because another worker may have applied just that message
        if not error.connection_invalidated or IS_BATCH in session.info:
            raise
        # The connection was lost, so ask the database whether the commit succeeded.  If it cannot be reached, this
        # raises EffectBusy, and the next delivery finds out
        session.rollback()
        _connect(session)
        try:
            # This statement waits if the database is still busy with the commit, and is never committed itself
            session.execute(_marking(fence.table), mark)
        except IntegrityError:
            _confirm_replication(session, fence.table, fence.identity)
            return
        raise error


def _commit_replicated(session: Session) -> None:
    """Commit.  Raises EffectBusy if the wait for a standby was cancelled, so that the next attempt waits again."""
    try:
        with replicated_commit(session.connection().connection.driver_connection):
            session.commit()
    except UnreplicatedCommit as error:
        raise EffectBusy(OUTAGE_PAUSE, str(error)) from error


def _confirm_replication(session: Session, table: Table, identity: ProcessedId) -> None:
    """Wait until a synchronous standby, if there is one, has the processed id that an insert has collided with.

    Raises:
        EffectBusy: That could not be confirmed, or the processed id is gone, for example after a failover.
    """
    dialect = session.get_bind().dialect.name
    if dialect == "sqlite":
        return

    try:
        session.rollback()
        is_stored = _connect(session).execute(*touching(table, identity, dialect)).rowcount
        _commit_replicated(session)
    except DBAPIError as error:
        if not _is_outage(error):
            raise
        reason = str(error.orig).partition("\n")[0]
        raise EffectBusy(OUTAGE_PAUSE, f"cannot confirm that the processed id is replicated: {reason}") from error

    if not is_stored:
        raise EffectBusy(OUTAGE_PAUSE, ROLLED_BACK)


def _is_open(connection: Connection, table: Table, identity: ProcessedId) -> bool:
    """Return whether the connection is still in the transaction that inserted the message's processed id."""
    # After a deadlock MySQL ends it, and the next statement begins another, in which the processed id is missing
    if connection.dialect.name in MYSQL:
        return connection.scalar(select(table.c.message_id).filter_by(**key_of(identity))) is not None
    driver: Any = connection.connection.driver_connection
    if connection.dialect.name == "sqlite":  # it ends a transaction by itself after some errors
        return bool(driver.in_transaction)
    if connection.dialect.name == "postgresql":  # after a failed statement it answers COMMIT with a silent rollback
        if (status := known_status(connection)) is not None:
            return status == IN_TRANSACTION
        connection.execute(text("SELECT 1"))  # raises in a transaction that failed
    return True
